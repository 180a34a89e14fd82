import annulus.ycsb.AnnulusBinding;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.Vector;
import site.ycsb.ByteIterator;
import site.ycsb.DBException;
import site.ycsb.Status;
import site.ycsb.StringByteIterator;

/** YCSB verifies neither the results of scans nor that an update keeps the other fields. Run this with -ea. */
final class BindingTest {
    private static final String TABLE = "binding";

    public static void main(String[] args) throws DBException {
        AnnulusBinding db = new AnnulusBinding();
        db.getProperties().putAll(Map.of("table", TABLE, "recordcount", "100000", "scanproportion", "1"));
        db.init();
        List<String> keys = List.of("user0", "user1", "user10", "user105", "user11", "user7", "user999");
        for (String key : keys) {
            assert db.insert(TABLE, key, StringByteIterator.getByteIteratorMap(Map.of("key", key, "n", "1"))).isOk();
        }
        for (int first = 0; first < keys.size(); first++) {
            Vector<HashMap<String, ByteIterator>> rows = new Vector<>();
            assert db.scan(TABLE, keys.get(first), 3, Set.of("key"), rows).isOk();
            assert rows.stream().map(StringByteIterator::getStringMap).toList()
                    .equals(keys.stream().skip(first).limit(3).map(key -> Map.of("key", key)).toList());
        }
        Map<String, ByteIterator> row = new HashMap<>();
        assert db.update(TABLE, "user7", Map.of("n", new StringByteIterator("2"))).isOk();
        assert db.read(TABLE, "user7", null, row).isOk();
        assert StringByteIterator.getStringMap(row).equals(Map.of("key", "user7", "n", "2"));
        assert db.delete(TABLE, "user7").isOk();
        assert db.update(TABLE, "user7", Map.of()) == Status.NOT_FOUND;
        assert db.read(TABLE, "user7", null, row) == Status.NOT_FOUND;
        db.cleanup();
    }
}
