"""The disk tier of the prefix cache. Each rank stores its own layers, and rank 0 restores what all ranks hold.

Full-attention layers are stored in blocks of tokens, which all sequences with that prefix share. Sliding windows and
recurrent states are stored whole, at the positions where a sequence may continue.
"""
