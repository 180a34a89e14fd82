"""The tiers of checks that .ci/run offers."""
