package host

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
)

func TestModuleCertificateIsReplacedWhenOldOrDifferent(t *testing.T) {
	dir, start := certificateDir(t.TempDir()), time.Now()
	for _, c := range []struct {
		name, node, address string
		days, serial        int
		want                bool
	}{
		{"first", "a", "192.0.2.1", 0, 1, true},
		{"recent", "a", "192.0.2.1", 29, 1, false},
		{"old", "a", "192.0.2.1", 31, 1, true},
		{"new address", "a", "192.0.2.2", 31, 1, true},
		{"enrolled again", "b", "192.0.2.2", 31, 1, true},
		{"taken over", "b", "192.0.2.2", 31, 2, true},
	} {
		id, _ := credential.NewIdentity()
		fields := &x509.Certificate{
			SerialNumber: big.NewInt(int64(c.serial)),
			Subject:      pkix.Name{OrganizationalUnit: []string{c.node}},
			NotAfter:     start.AddDate(0, 0, c.days), IPAddresses: []net.IP{net.ParseIP(c.address)},
		}
		der, err := x509.CreateCertificate(rand.Reader, fields, fields, id.Key.Public(), id.Key)
		if err == nil {
			err = dir.save(id, api.ModuleCertificate{Chain: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))})
		}
		if err != nil {
			t.Fatal(err)
		}
		saved, err := tls.LoadX509KeyPair(dir.file("identity.pem"), dir.file("identity.pem"))
		if err != nil || id.Key.Equal(saved.PrivateKey) != c.want {
			t.Errorf("%s: got %v, want the key to be replaced: %v", c.name, err, c.want)
		}
	}
}
