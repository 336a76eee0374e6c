"""What averaging between replicas costs, in time and in loss."""
