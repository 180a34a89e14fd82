"""The benchmark of long steps. It is a package, so that its modules do not collide with those of `growth`."""
