"""What a server offers: the services and methods that it finds in a program's objects."""
