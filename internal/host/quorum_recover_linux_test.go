package host

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/testbed"
)

// standaloneMember returns a member that has committed two epochs.
func standaloneMember(t *testing.T, recipient age.Recipient) *quorum.Member {
	sign := func([]byte) []byte { return nil }
	m, err := quorum.NewMember(quorum.Options{Quorum: "rack1", ID: "n1", Rand: rand.Reader, Verify: func(_, _ []byte) bool { return true },
		Encrypt: func(_ string, secret quorum.Secret) ([]byte, error) {
			r, err := age.EncryptReader(bytes.NewReader(secret.Reveal()), recipient)
			if err != nil {
				return nil, err
			}
			return io.ReadAll(r)
		}}, nil)
	g := quorum.Group{Quorum: "rack1"}
	for i := 0; i < 2 && err == nil; i++ {
		g, err = g.Propose(quorum.Change{Members: []quorum.MemberID{"n1"}, Recipient: "age1", AllowStandalone: true}, quorum.Reports{"n1": m.Report()}, time.Now(), sign)
		m.Instruct(g.Instruction())
		g, _ = g.Decide(quorum.Reports{"n1": m.Report()}, time.Now(), sign)
		m.Instruct(g.Instruction())
	}
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// The disk is on a machine that has no state, and its key is older than the certificate.
func TestDiskKeyCommand(t *testing.T) {
	t.Parallel()
	cryptsetup := func(stdin string, args ...string) {
		c := exec.Command(testbed.Program(t, "cryptsetup"), append([]string{"--batch-mode", "--disable-locks"}, args...)...)
		c.Stdin = strings.NewReader(stdin)
		hosttest.Run(t, c)
	}
	dir := t.TempDir()
	write := func(name string, v any) string {
		data, _ := json.Marshal(v)
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	recoveryKey, _ := age.GenerateX25519Identity()
	m := standaloneMember(t, recoveryKey.Recipient())
	key, err := m.Keys().DiskKey(1, "n1", "d1")
	if err != nil {
		t.Fatal(err)
	}
	disk := write("disk", nil)
	hosttest.MustRun(t, "truncate", "-s", "20M", disk)
	cryptsetup(string(key.Reveal()), "luksFormat", disk, "--key-file", "-", "--label", "muster:d1", "--luks2-keyslots-size", "1M", "--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000")
	cryptsetup(`{"type": "muster", "keyslots": [], "quorum": "rack1", "epoch": 1, "node": "n1", "disk": "d1"}`, "token", "import", disk, "--token-id", "0")

	diskKey := func(args ...string) (out, problem string) {
		var stdout, stderr bytes.Buffer
		runCommand(t.Context(), append([]string{"quorum", "disk-key", "--state", dir}, args...), strings.NewReader(recoveryKey.String()), &stdout, &stderr)
		return stdout.String(), stderr.String()
	}
	fromMember, other := write("member.json", m.Certificate()), *m.Certificate()
	other.Quorum = "rack2"
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{disk}, "pass one with --certificate"},
		{[]string{fromMember}, "it is not a disk that muster encrypted"},
		{[]string{disk, "--certificate", write("other.json", other)}, "needs a certificate of quorum rack1, epoch 1 or later"},
		{[]string{disk, "--certificate", fromMember, "--key-file", recoveryKey.String()}, "takes a file, not the key itself"},
	} {
		if out, problem := diskKey(c.args...); out != "" || !strings.Contains(problem, c.want) || strings.Contains(problem, recoveryKey.String()) {
			t.Errorf("got %q, want %q", problem, c.want)
		}
	}
	described, _ := os.ReadFile(fromMember)
	write(quorumpeer.CertificateFile, m.Certificate())
	for _, args := range [][]string{{disk}, {disk, "--certificate", write("plane.json", api.QuorumCertificate{Certificate: described})}} {
		out, problem := diskKey(args...)
		if problem != "" {
			t.Fatal(problem)
		}
		cryptsetup(out, "open", "--test-passphrase", "--key-file", "-", disk)
	}
}
