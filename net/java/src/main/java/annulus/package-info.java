/**
 * The Java driver for Annulus. Create one {@link annulus.Client}, and make calls on its {@link annulus.Namespace}s.
 *
 * <h2>Errors</h2>
 *
 * <p>A failed call throws an {@link annulus.AnnulusException}, whose class states whether a write may have been
 * applied. A method whose name ends in {@code Async} never blocks, and completes its future with that exception
 * instead. No argument may be null.
 *
 * <h2>Callbacks</h2>
 *
 * <p>Futures complete on the client's threads. A callback may block, and may make blocking calls: the client then
 * continues on another thread, within about 20 ms. To avoid that delay, pass an executor to {@code thenApplyAsync} and
 * its relatives. While 128 callbacks are blocked, futures still complete, and further callbacks run one at a time for
 * each of up to 16 lambda expressions. While none of the blocked callbacks returns, their limit doubles every 0.5 s, as
 * far as the process can start threads. {@link annulus.Client.Builder#growCallbackThreads} turns that off.
 *
 * <h2>Cancellation</h2>
 *
 * <p>Cancelling a future stops the call from sending anything more, but a write that was already sent may be applied.
 * Interrupting a blocking call cancels it and leaves the thread's interrupt status set. A write then throws
 * {@link annulus.MayBeAppliedException}, and a read {@link annulus.NotStartedException}.
 */
package annulus;
