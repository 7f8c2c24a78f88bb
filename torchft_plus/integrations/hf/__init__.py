"""The parts of the integrations with Trainer, Accelerate and DeepSpeed. Nothing here is public."""
