/** The Java driver for Annulus. Start with {@link annulus.Client}. */
module annulus {
    exports annulus;
}
