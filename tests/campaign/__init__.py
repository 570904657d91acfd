"""The campaign that tests the library itself: workloads and judges for simulated clusters.

``make proof KIND=campaign`` runs it.
"""
