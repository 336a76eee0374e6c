"""Between the protocols and the transport: message registry, send queues, receiving, admission of tensors."""
