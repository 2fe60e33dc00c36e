"""Sends the same seeded requests directly, through HAProxy and through Starling, and fails if the mesh does harm."""
