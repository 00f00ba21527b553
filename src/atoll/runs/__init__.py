"""A run as its user handles it: the run file and folder, its status, exports, and predictions."""
