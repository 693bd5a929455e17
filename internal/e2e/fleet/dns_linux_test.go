package fleet

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

const (
	dnsTTL  = 5 * time.Second // as in the shipped module
	webName = "web.fleet.internal"
	// A replica answers a second after it has started, so that a client cannot miss a restart.
	namedWebModule = `
module: web
place: {replicas: 3, minimum: 2}
health: {port: 7000, path: /}
resources:
- file:
    path: /etc/systemd/system/web.service
    template: |
      [Service]
      ExecStart=/shared/replica -catch-up 1s :7000 {{ placement.name }}-RELEASE
      [Install]
      WantedBy=multi-user.target
- service: {name: web, restart_on: ["file:/etc/systemd/system/web.service"]}`
)

// resolve returns the sorted addresses that the machine's C library finds for a name.
func (m *realMachine) resolve(name string) (addresses []string) {
	out, _ := m.exec("getent", "hosts", name)
	for line := range strings.Lines(out) {
		addresses = append(addresses, strings.Fields(line)[0])
	}
	slices.Sort(addresses)
	return addresses
}

// watchByName requests every address that each machine resolves the web module to, and caches each
// answer for the TTL. stop returns the number of requests and the failures.
func watchByName(t *testing.T, clients ...*realMachine) (stop func() (int, []string)) {
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	var mu sync.Mutex
	var failures []string
	requests := 0
	record := func(ok bool, m *realMachine, what string) {
		mu.Lock()
		defer mu.Unlock()
		if requests++; !ok {
			failures = append(failures, fmt.Sprintf("%s %s: %s", time.Now().Format("15:04:05.000"), m.name, what))
		}
	}
	for _, m := range clients {
		for i := range 3 { // staggered, so that one of them resolves shortly before each change
			all.Go(func() {
				// Pacing: the client resolves the name again whenever its records expire.
				for first := dnsTTL * time.Duration(i) / 3; ctx.Err() == nil; first = 0 {
					expires := time.Now().Add(dnsTTL - first)
					addresses := m.resolve(webName)
					record(len(addresses) > 0, m, "no address")
					// Pacing: the client uses the addresses until their records expire.
					for ; time.Now().Before(expires) && ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
						for _, a := range addresses {
							record(httpGet(a+":7000") != "", m, "no response from "+a)
						}
					}
				}
			})
		}
	}
	return func() (int, []string) {
		cancel()
		all.Wait()
		return requests, failures
	}
}

// watchUntouched returns a function that fails the test if a machine in service, other than except,
// has meanwhile received a declaration or applied one. Periodic applies, and those after a reconnection, do not count.
func (f *realFleet) watchUntouched(except *realMachine) (check func()) {
	lastApply := func(m *realMachine) (r resource.Report) {
		_, text, _ := strings.Cut(m.mustExec("cat", "/var/lib/muster-host/report.a"), " ") // after the checksum
		if err := json.Unmarshal([]byte(text), &r); err != nil {
			f.Fatal(err)
		}
		return r
	}
	before := map[*realMachine]resource.Report{}
	for _, m := range f.machines {
		if m != except && m.state() == api.NodeInService {
			before[m] = lastApply(m)
		}
	}
	return func() {
		f.Helper()
		for m, was := range before {
			if is := lastApply(m); is.Generation != was.Generation || !is.Started.Equal(was.Started) && is.Trigger == "declaration" {
				f.Errorf("%s applied generation %d (%s) after generation %d", m.name, is.Generation, is.Trigger, was.Generation)
			}
		}
	}
}

// serveUpstream runs a DNS server on address that knows one name, example.net, at the same address.
func serveUpstream(t *testing.T, address string) {
	c, err := net.ListenPacket("udp", address+":53")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	go func() {
		for buf := make([]byte, 1500); ; {
			n, from, err := c.ReadFrom(buf)
			if err != nil {
				return
			}
			name, rest, _ := strings.Cut(string(buf[12:n]), "\x00")
			answer := append(slices.Clone(buf[:2]), "\x81\x80\x00\x01\x00\x00\x00\x00\x00\x00"+name+"\x00"+rest[:4]...)
			if name != "\x07example\x03net" {
				answer[3] |= 3 // NXDOMAIN
			} else if rest[1] == 1 {
				answer[7] = 1
				answer = append(append(answer, "\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x00\x00\x04"...), net.ParseIP(address).To4()...)
			}
			c.WriteTo(answer, from)
		}
	}()
}

// Five machines run the shipped dns module: n2 with systemd-resolved, the others without.
func TestPlacedDNS(t *testing.T) {
	testbed.Part(t, "modules")
	root := debianWithRepository(t, "bookworm", "knot knot-dnsutils systemd-resolved iproute2 curl")
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.debian = root
	testbed.ExtendPatience(installPatience)
	f.syncs = true // Knot opens its configuration with O_DSYNC
	const upstream, leased = segment + "1", segment + "2"
	hosttest.Run(t, exec.Command("ip", "address", "add", leased+"/24", "dev", "muster0"))
	serveUpstream(t, upstream)
	serveUpstream(t, leased)
	const resolvConf = "# kept\nnameserver " + upstream + "\noptions rotate ndots:1"
	for range 5 {
		f.addMachine(0).mustExec("sh", "-c", `rm -f /etc/resolv.conf; echo "$0" >/etc/resolv.conf`, resolvConf)
	}
	plain, resolved := f.machines[0], f.machines[1]
	plain.mustExec("sh", "-c", "apt-get update && apt-get install -y curl knot-dnsutils")
	resolved.mustExec("sh", "-c", "apt-get update && apt-get install -y curl systemd-resolved && echo DNS="+upstream+" >>/etc/systemd/resolved.conf && systemctl restart systemd-resolved")
	for _, m := range f.machines {
		m.enroll(nil)
	}
	f.addShippedModule("dns")
	f.waitUntil("every node runs the server", func() bool { return f.countPlaced("dns", 1) == 5 })
	settled := func(release string) bool {
		var serving []string
		for _, m := range f.machines {
			if strings.HasSuffix(m.servingReplica(), release) {
				serving = append(serving, m.address)
			}
		}
		return len(serving) == 3 && slices.Equal(plain.resolve(webName), serving) && slices.Equal(resolved.resolve(webName), serving)
	}
	deploy := func(release string) {
		version := f.addModule(strings.Replace(namedWebModule, "RELEASE", release, 1))
		f.waitUntil("the name resolves to release "+release, func() bool { return f.countPlaced("web", version) == 3 && settled(release) })
	}
	deploy("a")
	expectUpstream := func(m *realMachine, want string) {
		t.Helper()
		if got := m.resolve("example.net"); !slices.Equal(got, []string{want}) {
			t.Errorf("%s resolves example.net to %v, want %s", m.name, got, want)
		}
	}
	serverPID := func(m *realMachine) string {
		return m.mustExec("systemctl", "show", "--value", "--property=MainPID", "muster-dns")
	}
	pids := serverPID(plain) + " " + serverPID(resolved)
	expectUpstream(plain, upstream)
	expectUpstream(resolved, upstream)
	guide, err := os.ReadFile("../../../docs/how-to/discover-services.md")
	if err != nil {
		t.Fatal(err)
	}
	t.Log(plain.mustExec("sh", "-exc", strings.ReplaceAll(testbed.Page{Text: string(guide)}.Blocks("sh")[0], "8080", "7000")))
	if srv := plain.mustExec("kdig", "@127.0.0.153", "+short", "SRV", "_web._tcp.fleet.internal"); strings.Count(srv, "0 1 7000 web-") != 3 {
		t.Errorf("SRV records: %s", srv)
	}
	resolved.mustExec("curl", "--fail", "http://"+webName+":7000/")

	// host returns a machine with a replica. It avoids those of the clients if it can.
	host := func() (found *realMachine) {
		for _, m := range f.machines {
			if m.servingReplica() != "" {
				found = m
			}
		}
		return found
	}
	watch := func(what string, wantFailures bool, change func()) {
		t.Helper()
		began, stop := time.Now(), watchByName(t, plain, resolved)
		change()
		requests, failures := stop()
		t.Logf("%s: %d of %d requests failed in %v", what, len(failures), requests, time.Since(began).Round(time.Second))
		if len(failures) > 0 != wantFailures {
			t.Errorf("%s: want failures: %v; got:\n%s", what, wantFailures, strings.Join(failures, "\n"))
		}
	}
	leave := func(m *realMachine, state api.NodeState) {
		f.waitUntil(m.name+" is "+string(state), func() bool { return m.state() == state && settled("b") })
	}
	watch("rollout", false, func() { deploy("b") })
	watch("drain", false, func() {
		m := host()
		m.transition(lifecycle.Quiesce)
		leave(m, api.NodeQuiesced)
		m.transition(lifecycle.Resume)
	})
	// A forced drain skips the withdrawal. Whether a request fails depends on how soon the agent acts.
	forced := host()
	f.mustSucceed(f.Admin.DrainNode(t.Context(), forced.node, api.Override{Force: true, Reason: "test"}))
	leave(forced, api.NodeQuiesced)
	forced.transition(lifecycle.Resume)
	watch("removal", false, func() {
		m := host()
		m.transition(lifecycle.GracefulRemove)
		leave(m, api.NodeDecommissioned)
	})

	sick := host()
	untouched := f.watchUntouched(sick)
	watch("a replica hangs until it has left DNS", true, func() { // shows that the clients notice failures
		sick.mustExec("systemctl", "kill", "--signal=STOP", "web")
		f.waitUntil("the unhealthy replica has left DNS", func() bool { return len(plain.resolve(webName)) == 2 })
	})
	sick.mustExec("systemctl", "kill", "--signal=CONT", "web")
	f.waitUntil("it has returned", func() bool { return settled("b") })
	untouched()

	// Each change adds a name. One node follows them, and one misses them all.
	extraName := func(i int) string { return fmt.Sprintf("extra-%d.fleet.internal", i) }
	countExtra := func(m *realMachine) int {
		args := []string{"getent", "hosts"}
		for i := range missedChanges {
			args = append(args, extraName(i))
		}
		out, _ := m.exec(args...)
		return strings.Count(out, ".fleet.internal")
	}
	untouched = f.watchUntouched(nil)
	var undo func()
	watch("many changes", false, func() {
		undo = plain.missChanges(func(b *api.Blueprint, i int) {
			zone, name := *b.DNS, fmt.Sprint("extra-", i)
			zone.Records = append(slices.Clip(zone.Records), api.DNSRecord{Placement: name, Module: "extra", Name: name, Address: upstream})
			b.DNS = &zone
		})
		f.waitUntil(resolved.name+" has the last name", func() bool { return len(resolved.resolve(extraName(missedChanges-1))) > 0 })
		if len(plain.resolve(extraName(0))) > 0 {
			t.Errorf("%s has a new name without its agent", plain.name)
		}
		plain.mustExec("systemctl", "start", "muster-host")
		f.waitUntil(plain.name+" has caught up", func() bool { return len(plain.resolve(extraName(missedChanges-1))) > 0 })
	})
	if got := countExtra(plain); got != missedChanges {
		t.Errorf("%s resolves %d of the %d names that it missed", plain.name, got, missedChanges)
	}
	undo()
	f.waitUntil("the names are gone", func() bool { return len(plain.resolve(extraName(0))) == 0 && settled("b") })
	untouched()

	// A DHCP client replaces the file.
	plain.mustExec("sh", "-c", "echo nameserver "+leased+" >/etc/resolv.new && mv /etc/resolv.new /etc/resolv.conf")
	f.waitUntil("the server is back in resolv.conf", func() bool { return settled("b") })
	expectUpstream(plain, leased)
	resolved.mustExec("systemctl", "restart", "systemd-resolved")
	if now := serverPID(plain) + " " + serverPID(resolved); now != pids {
		t.Errorf("the servers' PIDs changed from %s to %s", pids, now)
	}

	f.Close()
	if !settled("b") {
		t.Error("the answers changed when the control plane stopped")
	}
	for _, m := range []*realMachine{plain, resolved} {
		m.powerOff()
		m.powerOn()
	}
	f.waitUntil("rebooted nodes answer without the control plane", func() bool { return settled("b") })
	watch("restart of the control plane", false, func() {
		f.Resume()
		f.waitUntil("the planner has run with every agent connected", func() bool {
			report, at := f.Planning.LastPlan()
			return !at.IsZero() && len(report.Waits)+len(report.Notes) == 0
		})
	})

	if err := f.Admin.RemoveModule(t.Context(), "dns", "dns"); err != nil {
		t.Fatal(err)
	}
	f.waitUntil("the module is gone", func() bool {
		return !slices.ContainsFunc(f.machines, func(m *realMachine) bool {
			_, err := os.Stat(filepath.Join(m.root, "etc/muster-dns"))
			return err == nil
		})
	})
	for m, want := range map[*realMachine]string{plain: "nameserver " + leased, f.machines[2]: resolvConf} {
		if got := m.mustExec("cat", "/etc/resolv.conf"); got != want {
			t.Errorf("%s has this resolv.conf:\n%s\nwant:\n%s", m.name, got, want)
		}
	}
	if status := resolved.mustExec("resolvectl", "status"); strings.Contains(status, "muster-dns") {
		t.Errorf("systemd-resolved still has the link:\n%s", status)
	}
	expectUpstream(resolved, upstream)
}
