package host

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/testbed"
)

// A quorumFleet is a fleet whose control plane is a musterd process.
type quorumFleet struct {
	*realFleet
	dir     string
	musterd *exec.Cmd
}

func (f *quorumFleet) startMusterd() {
	listen := fmt.Sprint(segment, "1:", firstPlanePort)
	f.musterd = exec.Command(filepath.Join(f.shared, "musterd"), "--dir", f.dir, "--listen", listen)
	f.musterd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	f.mustSucceed(nil, f.musterd.Start())
	f.waitUntil("an admin can log in", func() bool {
		if f.admin != nil {
			_, err := f.admin.Version(f.Context())
			return err == nil
		}
		first, err := control.ReadFirstLogin(f.dir)
		if err != nil {
			return false
		}
		anyone, err := client.New("https://"+listen, "", client.Trust{CA: []byte(first.CA)})
		f.mustSucceed(nil, err)
		login, err := anyone.Login(f.Context(), api.Login{Name: first.Operator, Password: first.Password})
		if err == nil {
			f.admin = anyone.WithToken(login.Token)
		}
		return err == nil
	})
}

func (f *quorumFleet) killMusterd() {
	f.musterd.Process.Kill()
	f.musterd.Wait()
}

func (f *quorumFleet) powerCut(start ...*realMachine) {
	f.killMusterd()
	for _, m := range f.machines {
		m.powerOff()
	}
	for _, m := range start {
		m.powerOn()
	}
}

func (f *quorumFleet) join() *realMachine {
	m := f.addMachine(0)
	m.plane = f.realPlane
	m.enroll(nil)
	return m
}

// awaitEpoch waits for a settled epoch with size members, and returns its log message.
func (f *quorumFleet) awaitEpoch(size int) (unlocked string) {
	f.Helper()
	var s api.QuorumStatus
	defer func() { f.Logf("%+v", s) }()
	f.waitUntil(fmt.Sprintf("the quorum has %d members", size), func() bool {
		s, _ = f.admin.QuorumStatus(f.Context(), api.QuorumFilter{})
		return len(s.Quorums) == 1 && s.Quorums[0].Size == size && s.Quorums[0].Pending == nil && s.Quorums[0].Margin == size-s.Quorums[0].Threshold
	})
	return fmt.Sprintf("unlocked epoch %d of trust quorum", s.Quorums[0].Epoch)
}

func (m *realMachine) agentLog() string {
	return m.mustExec("journalctl", "-b", "-q", "-o", "cat", "-u", "muster-host")
}

func (m *realMachine) awaitAgentLog(text string) {
	m.Helper()
	began := time.Now()
	m.waitUntil(fmt.Sprintf("%s logs %q", m.name, text), func() bool { return strings.Contains(m.agentLog(), text) })
	m.Logf("%s logged %q after %v", m.name, text, time.Since(began).Round(time.Millisecond))
}

func (m *realMachine) listensForPeers() bool {
	c, err := net.DialTimeout("tcp", net.JoinHostPort(m.address, fmt.Sprint(quorumpeer.DefaultPort)), 10*time.Second)
	return err == nil && c.Close() == nil
}

func (m *realMachine) requireNeverUnlocked() {
	m.Helper()
	if log := m.agentLog(); strings.Contains(log, "unlocked epoch") {
		m.Fatalf("%s unlocked:\n%s", m.name, log)
	}
}

// This test runs agents in containers, which have no encrypted disks. It takes about a minute.
func TestQuorumForReal(t *testing.T) {
	testbed.Part(t, "safety")
	debianRoot(t) // while the network is still available
	if !inNamespace(t) {
		return
	}
	f := &quorumFleet{realFleet: newRealNetwork(t), dir: t.TempDir()}
	f.planes = []*realPlane{f.realPlane}
	must(t, exec.Command("go", "build", "-o", f.shared+"/", "../../cmd/musterd"), "CGO_ENABLED=0")
	f.startMusterd()
	defer f.killMusterd()
	n1, n2, n3, n4 := f.join(), f.join(), f.join(), f.join()
	for _, m := range f.machines {
		if m.awaitState(api.NodeInService); m.listensForPeers() {
			t.Errorf("%s listens without a quorum", m.name)
		}
	}
	key, err := age.GenerateX25519Identity()
	f.mustSucceed(nil, err)
	f.mustSucceed(nil, os.WriteFile(filepath.Join(f.shared, "recovery.key"), []byte(key.String()), 0o600))
	f.mustSucceed(f.admin.SetQuorumPolicy(t.Context(), api.QuorumPolicyChange{Enabled: new(true), RecoveryKey: new(key.Recipient().String())}))
	unlocked := f.awaitEpoch(4)

	t.Log("a cold start without the control plane, with one member away")
	f.powerCut(n1, n2)
	n1.awaitAgentLog("cannot reach 2 members")
	n1.requireNeverUnlocked()
	n3.powerOn()
	for _, m := range []*realMachine{n1, n2, n3} {
		m.awaitAgentLog(unlocked)
	}

	t.Log("the absent member is expunged, and returns while the control plane is down")
	f.startMusterd()
	n4.expunge()
	unlocked = f.awaitEpoch(3)
	f.killMusterd()
	n4.powerOn()
	n4.awaitAgentLog("was removed from its trust quorum")
	n4.requireNeverUnlocked()
	f.startMusterd()
	n4.mustExec("systemctl", "restart", "muster-host")
	f.waitUntil("n4 has deleted its state", func() bool {
		_, err := os.Stat(filepath.Join(n4.root, stateDir, quorumpeer.StateFile))
		return os.IsNotExist(err)
	})

	t.Log("one member survives, and the recovery key unlocks it")
	f.powerCut(n1)
	n1.awaitAgentLog("cannot reach 2 members")
	n1.requireNeverUnlocked()
	t.Log(n1.mustExec("sh", "-c", "/shared/muster-host quorum recover </shared/recovery.key"))
	n1.awaitAgentLog(unlocked)
	f.startMusterd()
	n2.expunge()
	n3.expunge()
	n5, _ := f.join(), f.join()
	n5.awaitAgentLog(f.awaitEpoch(3))
	t.Log(n1.agentLog())
}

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
		must(t, c)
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
	must(t, exec.Command("truncate", "-s", "20M", disk))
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
