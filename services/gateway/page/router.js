// Shows the view that the address names.
