"""The adapters of the registries: a file or a folder for each scheme of a target."""
