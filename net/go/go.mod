module annulus.invalid/annulus

go 1.23
