"""The adapters for other libraries' trainers. They only use Atoll's public names, as yours would.

Each module imports the library it is named after, so import only the one that you need.
"""
