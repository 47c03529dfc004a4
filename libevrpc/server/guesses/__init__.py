"""Guesses what a program of edition 0.3 means. This code is frozen: refine it no further.

Version 0.3.0 documents these guesses, so they stay for its programs. No rule can make them right
for every program, and each refinement would change what some released program does. Edition 0.4
lets the program declare the same things. It imports nothing from here, unless `libevrpc serve`
is told to fork, or learns of the edition only by importing the program.
"""
