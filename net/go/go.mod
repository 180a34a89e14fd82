module annulus.invalid/annulus

go 1.27.0
