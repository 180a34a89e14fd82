package login

import (
	"slices"
	"strings"
	"testing"
)

const (
	secret      = "00112233445566778899aabbccddeeff01234567"
	fingerprint = "ABCDEF0123456789abcdef0123456789abcdef0123456789abcdef0123456789"
)

func TestParseAcceptsAddressesAndLogins(t *testing.T) {
	const list = "db1,db2:9,[::1]:8,[::2],10.0.0.1"
	want := []string{"db1:7301", "db2:9", "[::1]:8", "[::2]:7301", "10.0.0.1:7301"}
	prefix := "annulus://a.b:" + secret + "@" + list
	for text, sizes := range map[string][2]int{
		list: {0, 0}, prefix + "\n": {25, 0}, prefix + "/": {25, 0},
		prefix + "/?ca=" + fingerprint: {25, 32}, prefix + "?ca=" + fingerprint: {25, 32},
	} {
		login, err := Parse(text)
		if err != nil || !slices.Equal(login.Addresses, want) || sizes != [2]int{len(login.Credential), len(login.Fingerprint)} {
			t.Errorf("%s: %+v, %v", text, login, err)
		}
	}
}

func TestParseRefusesInvalidTextWithoutShowingTheSecret(t *testing.T) {
	for _, text := range []string{
		"", "db1,", "db1:0", "db1:65536", "ann:" + secret, "ann:" + secret + "@db1", "annulus:/ann:" + secret + "@db1",
		"annulus://ann:" + secret, "annulus://:" + secret + "@db1", "annulus://ann:" + secret + "00@db1",
		"annulus://a n:" + secret + "@db1", "annulus://ann:" + secret + "@db1/?ca=12", "annulus://ann:" + secret + "@db1/x",
	} {
		if _, err := Parse(text); err == nil || strings.Contains(err.Error(), secret[:8]) {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestParseRecognizesAMistypedLogin(t *testing.T) {
	for _, text := range []string{"nnulus://ann:" + secret + "@db1", "ann:" + secret + "@db1", "nnulus://db1"} {
		if _, err := Parse(text); err == nil || !strings.HasPrefix(err.Error(), "invalid login") {
			t.Errorf("%s: %v", text, err)
		}
	}
}
