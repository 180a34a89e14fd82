import static java.nio.charset.StandardCharsets.UTF_8;

import annulus.Client;
import annulus.Entry;
import annulus.Key;
import annulus.Namespace;
import annulus.Value;
import java.time.Duration;
import java.util.List;

/** Moves an amount between two keys in two steps that are safe to repeat. The argument is the cluster's address. */
final class Transfer {
    private final Namespace accounts;

    /** One line of an account's value. IDs are unique among all transfers, and no field contains a space. */
    private record Posting(String id, String otherAccount, long amount) { }

    private Transfer(Client client) {
        accounts = client.namespace("accounts");
    }

    public static void main(String[] args) {
        try (Client client = Client.builder(args[0]).timeout(Duration.ofSeconds(10)).connect()) {
            Transfer bank = new Transfer(client);
            bank.post("ada", new Posting("deposit-1", "cash", 100));

            // After the debit, the amount is in neither balance. A crash would leave it so until `finish` runs.
            bank.post("ada", new Posting("transfer-1", "bob", -30));
            System.out.println(bank.balance("ada") + " " + bank.balance("bob")); // 70 0

            bank.finish("ada");
            bank.finish("ada");
            System.out.println(bank.balance("ada") + " " + bank.balance("bob")); // 70 30
        }
    }

    /** Adds a posting atomically, unless the account already contains its ID. */
    private void post(String account, Posting posting) {
        accounts.update(Key.of(account), old -> {
            String text = textOf(old);
            if (postingsOf(old).stream().noneMatch(known -> known.id.equals(posting.id))) {
                if (balanceOf(old) + posting.amount < 0) {
                    throw new IllegalStateException("insufficient funds in " + account);
                }
                text += posting.id + " " + posting.otherAccount + " " + posting.amount + "\n";
            }
            return text.getBytes(UTF_8);
        });
    }

    /** Credits the recipients of an account's debits. Run it after each debit, and for all accounts after a crash. */
    private void finish(String account) {
        for (Posting posting : postingsOf(accounts.read(Key.of(account)))) {
            if (posting.amount < 0) {
                post(posting.otherAccount, new Posting(posting.id + "/credit", account, -posting.amount));
            }
        }
    }

    private long balance(String account) {
        return balanceOf(accounts.read(Key.of(account)));
    }

    private static long balanceOf(Entry account) {
        return postingsOf(account).stream().mapToLong(Posting::amount).sum();
    }

    private static List<Posting> postingsOf(Entry account) {
        return textOf(account).lines().map(line -> line.split(" "))
                .map(words -> new Posting(words[0], words[1], Long.parseLong(words[2]))).toList();
    }

    private static String textOf(Entry account) {
        return account.value().map(Value::text).orElse("");
    }
}
