"""Fault tolerance for Hugging Face's Trainer, Accelerate and Lightning. Import the module of your framework."""
