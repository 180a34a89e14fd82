// A file of certificate authorities, which may be replaced while the client runs.

package login

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
)

// A CAFile remembers the last usable content of a PEM file. It is safe for concurrent use.
type CAFile struct {
	path string

	mu    sync.Mutex
	pem   []byte
	roots *x509.CertPool
}

// OpenCAFile fails unless the file is usable now.
func OpenCAFile(path string) (*CAFile, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fmt.Errorf("cannot read the CA file: %w", err)
	}
	file := &CAFile{path: path}
	return file, file.read()
}

// Roots reads the file again, unless it is a pipe, which could block.
func (f *CAFile) Roots() *x509.CertPool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if info, err := os.Stat(f.path); err == nil && info.Mode().IsRegular() {
		f.read() // After an error, the last usable content stays in use.
	}
	return f.roots
}

func (f *CAFile) read() error {
	pem, err := os.ReadFile(f.path)
	if err != nil {
		return fmt.Errorf("cannot read the CA file: %w", err)
	}
	if f.roots != nil && bytes.Equal(pem, f.pem) {
		return nil
	}
	if endsInsideBlock(pem) {
		return fmt.Errorf("the CA file %s is incomplete: a PEM block has no END line", f.path)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return fmt.Errorf("the CA file %s contains no certificate in PEM format", f.path)
	}
	f.pem, f.roots = pem, roots
	return nil
}

var endLine = regexp.MustCompile(`-----END .*?-----`)

// endsInsideBlock detects a half-written file, of which crypto/x509 would use the first certificates.
func endsInsideBlock(pem []byte) bool {
	begin := []byte("-----BEGIN ")
	lastLine := pem[bytes.LastIndexByte(pem, '\n')+1:]
	return len(lastLine) > 0 && bytes.HasPrefix(begin, lastLine) ||
		bytes.Count(pem, begin) > len(endLine.FindAllIndex(pem, -1))
}
