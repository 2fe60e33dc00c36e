"""Seeded sequences of ordinary operations on real agents, under load. README.md explains how to run and extend the test."""
