"""Hugging Face's Trainer, Accelerate, Lightning and Fabric."""
