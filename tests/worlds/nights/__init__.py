"""Hosted trainings whose homes are off at night."""
