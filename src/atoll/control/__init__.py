"""What may be said (`wire/`), and who may say it (`access/`). `atoll.links` carries it."""
