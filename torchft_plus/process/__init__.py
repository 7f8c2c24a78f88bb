"""What the launcher and a rank's process share: standbys, injected faults and the heap of a zygote."""
