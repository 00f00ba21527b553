"""Lets other libraries' training loops take part in a run, using the code behind `atoll.attach`.

Each module imports the library it is named after, so import only the one that you need.
"""
