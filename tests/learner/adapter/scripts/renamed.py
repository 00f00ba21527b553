"""`python renamed.py PACKAGE OLD NEW SCRIPT` runs a script as if a release had renamed something.

The name is replaced in all modules of the package, as they are imported.
"""

import re
import runpy
import sys
from importlib.machinery import SourceFileLoader

_, packages, old, new, *sys.argv = sys.argv
own_code = SourceFileLoader.get_code


def get_code(loader, name):
    if name.partition(".")[0] in packages.split(","):
        source, count = re.subn(rf"\b{old}\b", new, loader.get_source(name))
        if count:
            print("renamed in", name, flush=True)
            return compile(source, loader.path, "exec", dont_inherit=True)
    return own_code(loader, name)


SourceFileLoader.get_code = get_code
runpy.run_path(sys.argv[0], run_name="__main__")
