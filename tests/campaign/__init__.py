"""The campaign that tests the library itself: workloads and judges for simulated clusters. ``make campaign`` runs it."""
