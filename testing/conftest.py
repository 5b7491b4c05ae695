"""Makes the shared fixtures available to every rig."""

pytest_plugins = ["harness.plugin"]
