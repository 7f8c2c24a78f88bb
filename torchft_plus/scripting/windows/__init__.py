"""What DiLoCo and LocalSGD need to know about a script's optimizer, schedule and saves."""
