package netboot

import (
	"bufio"
	"context"
	"os/exec"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// TestInitForReal kills muster init as each of its steps begins, and checks that it leaves a finished
// site alone. Then a second booter joins, on a network that has gained another DHCP server.
func TestInitForReal(t *testing.T) {
	t.Parallel()
	testbed.Part(t, "init")
	hosttest.RequirePrograms(t, "dnsmasq")
	ctx, cancel := context.WithTimeout(context.Background(), 40*time.Minute)
	t.Cleanup(cancel)
	segment := must[*lab.Segment](t)(lab.NewSegment(ctx))
	t.Cleanup(func() { segment.Close() })
	startRouter(t, ctx, segment, nil)

	first := newDebianServer(t, ctx, segment.Namespace, "first", t.Output())
	first.run("apt-get update; apt-get install ./dist/*.deb", "")
	first.refuse("muster init br0 --yes", "", "found no SSH public key")
	first.write("/root/.ssh/authorized_keys", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ada\n")
	first.refuse("muster init br0 --yes", "", "cannot find mmdebstrap, kmod")
	first.run("apt-get install kmod mmdebstrap", "")
	first.run("muster init br0 --dry-run", "", "10.77.0.100 to 10.77.0.199", "dry run")
	first.refuse("muster init br0", "n\n", "not confirmed")
	first.refuse("muster-host reconcile", "", "run muster init")
	first.run("test ! -e /var/lib/musterd; test -z \"$(dpkg --verify muster | grep /etc)\"", "")

	for _, step := range []string{"start musterd", "add the network", "build a Debian image", "download iPXE", "create the booter's keys", "start muster-booter"} {
		first.interruptInit(step)
	}
	first.run("muster init br0 --yes", "", "https://10.77.0.1:8443")
	first.run("muster boot policy set --rm-ssh-key ada", "")
	const snapshot = "sha256sum /etc/muster/*; muster boot policy show -o json; systemctl show -P MainPID musterd muster-booter"
	before := first.run(snapshot, "")
	first.run("muster init br0 --yes", "", "muster is running")
	first.refuse("muster init br0 --yes --range 10.77.0.10-10.77.0.20", "", "never changes")
	first.refuse("MUSTER_URL=https://192.0.2.1:8443 muster init br0 --yes", "", "use --join")
	if first.run(snapshot, "") != before {
		t.Error("repeating muster init changed the site")
	}

	other := must[*lab.Peer](t)(segment.NewPeer(ctx, "10.77.0.253"))
	dnsmasq := exec.Command("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro", "--dhcp-range=10.77.0.200,10.77.0.210")
	first.check(other.Start(dnsmasq))
	t.Cleanup(func() { dnsmasq.Process.Kill(); dnsmasq.Wait() })
	second := newDebianServer(t, ctx, must[*lab.Peer](t)(segment.NewPeer(ctx, "10.77.0.2")).Namespace, "second", t.Output())
	second.run("apt-get update; apt-get install ./dist/muster_*.deb", "")
	token := string(must[[]byte](t)(first.command(ctx, "muster boot booter token").Output()))
	second.run("muster init eth0 --join - --yes", token, "the DHCP server 10.77.0.253 answers", "the booter runs")
	first.run("until muster boot booter ls -o wide | grep '^second .* yes '; do sleep 1; done", "")
	second.run("muster init eth0 --join - --yes", token, "the booter runs")
	second.run("systemctl stop muster-booter; : >/etc/muster/muster-booter.env", "")
	second.refuse("muster init eth0 --join - --yes --loaders /var/lib/muster-loaders", token, "the token has been used")
}

// interruptInit kills muster init and its children when it announces a step.
func (s *debianServer) interruptInit(step string) {
	s.t.Helper()
	s.logf("%s$ muster init br0 --yes # killed at: %s", s.name, step)
	c := s.command(s.ctx, "set -m; muster init br0 --yes 2>&1 & echo $! >/run/init.pid; wait")
	out, err := c.StdoutPipe()
	s.check(err)
	s.check(c.Start())
	defer c.Wait()
	for lines := bufio.NewScanner(out); lines.Scan(); {
		s.out.Write([]byte(lines.Text() + "\n"))
		if strings.HasPrefix(lines.Text(), "[") && strings.Contains(lines.Text(), "] "+step) {
			s.command(s.ctx, "kill -KILL -- -$(cat /run/init.pid)").Run() // a short step may have been the last
			return
		}
	}
	if step != "add the network" && !strings.Contains(step, "booter") { // these may finish before the previous kill arrives
		s.t.Fatalf("muster init did not reach the step %q", step)
	}
}
