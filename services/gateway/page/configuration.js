// The configuration view.
