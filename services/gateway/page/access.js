// Asks for a token when the gateway needs one.
