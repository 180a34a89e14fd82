// Package login parses lists of addresses and logins, and secures connections. No error contains any part of its
// input, because a mistyped login still contains the secret.
package login

import (
	"encoding/hex"
	"errors"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

const defaultPort = "7301"

// A Login states where and how to connect.
type Login struct {
	Addresses   []string // Each is HOST:PORT.
	Credential  []byte   // As HELLO contains it; nil for a plain list of addresses.
	Fingerprint []byte   // Of the cluster's certificate authority, or nil.
}

// Parse accepts a comma-separated list of addresses, or annulus://NAME:SECRET@ADDRESS,ADDRESS/?ca=FINGERPRINT.
func Parse(text string) (*Login, error) {
	login := &Login{}
	addresses, isLogin := strings.CutPrefix(strings.TrimSpace(text), "annulus://")
	if !isLogin && (strings.Contains(text, "@") || strings.Contains(text, "://")) {
		return nil, errors.New("invalid login: expected annulus:// at the beginning")
	}
	if isLogin {
		user, rest, _ := strings.Cut(addresses, "@")
		name, digits, _ := strings.Cut(user, ":")
		secret, err := hex.DecodeString(digits)
		if !isName(name) || len(name) > 64 || err != nil || len(secret) != 20 {
			return nil, errors.New("invalid login: expected annulus://NAME:SECRET@ADDRESS with a secret of 40 hexadecimal digits")
		}
		login.Credential = append(append([]byte{1, byte(len(name))}, name...), secret...)

		rest, query, hasQuery := strings.Cut(rest, "?")
		if hasQuery {
			digits, isCA := strings.CutPrefix(query, "ca=")
			if login.Fingerprint, err = hex.DecodeString(digits); !isCA || err != nil || len(login.Fingerprint) != 32 {
				return nil, errors.New("invalid login: expected ?ca= and 64 hexadecimal digits after the addresses")
			}
		}
		addresses = strings.TrimSuffix(rest, "/")
	}
	for i, address := range strings.Split(addresses, ",") {
		address, ok := withPort(strings.TrimSpace(address))
		if !ok {
			return nil, errors.New("invalid address number " + strconv.Itoa(i+1) + ": expected HOST, HOST:PORT or [IPV6]:PORT")
		}
		login.Addresses = append(login.Addresses, address)
	}
	return login, nil
}

func withPort(address string) (string, bool) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		host, port = address, defaultPort
		if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
			host = host[1 : len(host)-1]
		}
	}
	_, ipErr := netip.ParseAddr(host)
	number, portErr := strconv.ParseUint(port, 10, 16)
	return net.JoinHostPort(host, port), (ipErr == nil || isName(host)) && portErr == nil && number > 0
}

func isName(text string) bool {
	return text != "" && strings.Trim(text, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.") == ""
}
