"""Importing this installs the software GPU. It is for a warm server, whose forks then have it."""

import soft_gpu

soft_gpu.install()
