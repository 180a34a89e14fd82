package annulus.internal;

import static annulus.internal.Loop.MS;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Random;
import org.junit.jupiter.api.Test;

/** The estimate of the hedge delay, and the order of timers. */
class HedgeTimingTest {
    @Test
    void delayFollowsLatencyAndLimitsOutliers() {
        HedgeDelay delay = new HedgeDelay(20 * MS);
        assertEquals(20 * MS, delay.get());
        for (int i = 0; i < 32; i++) {
            delay.add(8 * MS, 100, false);
        }
        assertEquals(16 * MS, delay.get());
        delay.add(7000 * MS, 100, false);
        assertEquals(20_500_000, delay.get());
        for (int i = 0; i < 300; i++) {
            delay.add(MS / 10, 100, false);
        }
        assertEquals(2 * MS, delay.get());
    }

    @Test
    void needlessHedgeRaisesTheDelayUntilItsBytesAreMadeUpFor() {
        HedgeDelay delay = new HedgeDelay(0);
        delay.onNeedlessHedge(2 * MS, 5 * MS, 1_000_000);
        for (int i = 0; i < 999; i++) {
            delay.add(MS / 10, 100_000, false);
        }
        assertEquals(10 * MS, delay.get());
        for (int i = 0; i < 10; i++) {
            delay.add(MS / 10, 100_000, false);
        }
        assertEquals(2 * MS, delay.get());
    }

    @Test
    void timersMatchAStableSort() {
        Random random = new Random(1);
        HedgeTimers timers = new HedgeTimers();
        List<Call<?>> expected = new ArrayList<>();
        for (int i = 0; i < 2000; i++) {
            Call<?> call = i > 100 && i % 2 == 0 ? expected.remove(random.nextInt(expected.size()))
                    : new Lookup(null, null, 0);
            if (i % 6 == 0) {
                timers.cancel(call);
            } else {
                timers.set(call, random.nextInt(50));
                expected.add(call);
            }
        }
        expected.sort(Comparator.comparingLong(call -> call.timerAt));
        expected.forEach(call -> assertEquals(call, timers.removeNext()));
        assertEquals(Long.MAX_VALUE, timers.nextAt());
    }
}
