"""What the engines share for embedding and reranking requests."""
