/**
 * Connections, routing and retries. This package is not part of the API.
 *
 * <p>A {@link annulus.internal.Call} passes from the {@code Dispatcher} through the {@code Router} to a
 * {@code Connection}, once per {@code Attempt}. {@code Retries} handles replies, and {@code Hedges} their absence. All
 * their state belongs to the {@code Loop}, so none of it needs a lock. Rule numbers refer to "Rules for drivers" in
 * docs/reference/protocol.md.
 */
package annulus.internal;
