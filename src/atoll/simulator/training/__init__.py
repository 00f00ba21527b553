"""`atoll.simulate`: real training and real merges in the simulated world."""
