"""Code shared by the launcher and the rank processes: standbys, fault injection and the zygote's heap."""
