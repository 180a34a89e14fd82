package annulus;

import java.util.Optional;

/** A condition was false, a lock was held, or an update had conflicts until its deadline. Nothing was written. */
public final class ConditionFailedException extends AnnulusException {
    private static final long serialVersionUID = 1;

    private final Version currentVersion;

    /** Creates the exception. The version is null if the key is absent. */
    public ConditionFailedException(Version currentVersion) {
        this("the condition is false: the key "
                + (currentVersion == null ? "is absent" : "has version " + currentVersion), currentVersion);
    }

    ConditionFailedException(String message, Version currentVersion) {
        super(Status.CONDITION_FALSE, message);
        this.currentVersion = currentVersion;
    }

    /** Returns the version of the key's value, or nothing if the key is absent. */
    public Optional<Version> currentVersion() {
        return Optional.ofNullable(currentVersion);
    }
}
