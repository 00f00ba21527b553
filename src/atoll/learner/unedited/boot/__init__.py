"""`atoll run` puts this folder on `PYTHONPATH`, so it must contain nothing but `sitecustomize`."""
