"""Adapters for other libraries' trainers. They only use Atoll's public API, as your own would.

Each module imports the library it is named after, so import only the module that you need.
"""
