"""What `transform` computes with: the prediction of tensors, and few bits for the coefficients that are left."""
