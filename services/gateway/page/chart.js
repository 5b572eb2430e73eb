// Line charts with axes.
