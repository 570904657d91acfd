"""The campaign that tests the library itself: workloads and judges for simulated clusters.

``make simulate`` runs it.
"""
