// The nodes view.
