package fleet

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/blob/blobtest"
	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

const replicaCA = "/var/lib/musterd/tls/ca.pem"

// This test follows docs/how-to/run-in-production.md, run-several-replicas.md and use-a-proxy.md on seven Debian hosts.
// The pages' commands must work as written, and give a site that serves a node through its firewalls and the loss of either
// replica.
func TestProductionGuideForReal(t *testing.T) {
	testbed.Part(t, "first-node")
	siteDebian(t) // while the network is still available
	downloadPackager(t)
	if !inNamespace(t) {
		return
	}
	s := newProductionSite(t)
	// step runs a subtest, to which the site reports its failures meanwhile.
	step := func(name string, run func()) bool {
		defer func() { s.T, s.guide.t = t, t }()
		return t.Run(name, func(t *testing.T) { s.T, s.guide.t = t, t; run() })
	}
	// Every later step needs these.
	for _, setup := range []struct {
		name string
		run  func()
	}{
		{"firewalls", s.loadFirewalls},
		{"PostgreSQL", s.startDatabase},
		{"replicas", s.startReplicas},
		{"load balancer", s.startBalancer},
	} {
		if !step(setup.name, setup.run) {
			return
		}
	}
	step("booter", s.startBooter)
	step("agent", s.enrollAgent)
	step("network boot", s.checkBootPorts)
	step("second booter", s.startSecondBooter)
	step("listening ports", s.checkPortTable)
	step("closed ports", s.checkClosedPorts)
	step("monitoring", s.checkMonitoring)
	step("backup", s.checkBackup)
	step("client addresses", s.checkClientAddresses)
	step("failover", s.checkFailover)
	step("proxy", s.checkProxy)
	step("removal", s.checkRemoval)

	// The test must use every block of the pages, except these.
	for _, text := range []string{"muster init eno2\n", "looking for a DHCP server", "muster is running"} {
		s.guide.block(text) // the small site needs a Debian mirror
	}
	s.guide.block("this server no longer has") // TestInitForReal changes a server's address
	s.guide.block("synchronous_mode")          // the cluster tests give Patroni these settings
	s.guide.requireAllUsed()
}

func (s *productionSite) loadFirewalls() {
	kept := map[siteHost][]string{s.balancer: {`"API"`}, s.cp1: {"on a replica"}, s.cp2: {"on a replica"}, s.db: {"on the database"},
		s.booter: {`iifname "eno2"`, "on the booter"}}
	small := s.guide.block("policy drop")
	common := regexp.MustCompile(`(?m)^.* comment .*\n`).ReplaceAllString(small, "")
	for h, marks := range kept {
		rules := ""
		for line := range strings.Lines(small + s.guide.block("on a replica")) {
			if slices.ContainsFunc(marks, func(mark string) bool { return strings.Contains(line, mark) }) {
				rules += line
			}
		}
		h.write("/etc/nftables.conf", strings.Replace(common, "tcp dport 22 accept\n", "tcp dport 22 accept\n"+rules, 1))
		h.follow("--now nftables")
	}
}

const pgbouncerConfig = `[databases]
muster = host=127.0.0.1
[pgbouncer]
listen_addr = *
listen_port = 6432
pool_mode = session
default_pool_size = 40
auth_type = scram-sha-256
auth_file = /etc/pgbouncer/userlist.txt
client_tls_sslmode = require
client_tls_cert_file = /etc/postgresql/db.crt
client_tls_key_file = /etc/postgresql/db.key
`

func (s *productionSite) startDatabase() {
	s.db.sh("systemctl start postgresql") // as its installation would have
	s.db.await("pg_isready")
	s.db.sh("exec <<<$'change-me\\nchange-me'\n" + s.guide.block("createuser"))
	s.db.follow("listen_addresses")
	s.db.follow("hostssl")
	s.db.await("pg_isready")
	s.db.write("/etc/pgbouncer/pgbouncer.ini", pgbouncerConfig)
	s.db.sh(`runuser -u postgres -- psql -Atc "SELECT format('\"%s\" \"%s\"', usename, passwd) FROM pg_shadow WHERE usename = 'muster'" \
		>/etc/pgbouncer/userlist.txt
		systemctl restart pgbouncer`)
	for _, port := range []string{"5432", "6432"} {
		psql := "psql -c 'SELECT 1' 'postgres://muster:change-me@192.0.2.111:" + port + "/muster?sslmode="
		s.cp1.await(psql + "require'")
		if out, err := s.cp1.try(psql + "disable'"); err == nil {
			s.Errorf("port %s accepts a connection without TLS: %s", port, out)
		}
	}
}

func (s *productionSite) installMuster(h siteHost) {
	h.sh("cp /shared/dist/{SHA256SUMS,muster_*.deb} .")
	h.follow("sha256sum --check")
}

// startReplicas connects the first replica to PostgreSQL directly, and the second through PgBouncer.
func (s *productionSite) startReplicas() {
	bucket := []string{"https://s3.example.net", s.bucket, "=KEY_ID", "=" + blobtest.AccessKey, "=SECRET_KEY", "=" + blobtest.SecretKey}
	for _, h := range []siteHost{s.cp1, s.cp2} {
		s.installMuster(h)
		s.db.copyTo("/etc/postgresql/db.crt", h, "/etc/muster/db.crt")
	}
	s.cp1.follow("MUSTERD_FLAGS", bucket...)
	s.cp1.follow("--now musterd")
	s.cp2.follow("MUSTERD_FLAGS", append(bucket, "192.0.2.101", "192.0.2.102", ":5432", ":6432")...)
	s.cp1.copyTo("/var/lib/musterd/master.key", s.cp2, "/root/master.key")
	s.cp2.follow("install -D")
	s.cp2.follow("--now musterd")
}

func (s *productionSite) startBalancer() {
	s.cp1.copyTo(replicaCA, s.balancer, "/etc/haproxy/muster-ca.pem")
	s.balancer.follow("send-proxy-v2")
	s.balancer.follow("restart haproxy")
	s.balancer.await("curl --fail --cacert /etc/haproxy/muster-ca.pem https://192.0.2.100:8443/readyz")
	// The operator's computer must outlive either replica.
	s.installMuster(s.tools)
	s.tools.write("/root/operator.key", s.cp1.sh("muster auth key create --scope full 2>/dev/null"))
	for _, h := range []siteHost{s.tools, s.agent} {
		s.cp1.copyTo(replicaCA, h, "/root/ca.pem")
	}
}

// operator is the CLI on the host tools.
const operator = "muster --url https://192.0.2.100:8443 --ca ca.pem --key-file operator.key "

func (s *productionSite) startBooter() {
	s.writeImage()
	s.cp1.follow("muster image add")
	s.installMuster(s.booter)
	s.joinBooter("eno2", "10.77")
	s.booter.sh("sed -i '/^MUSTER_BOOTER_FLAGS=/s/$/ --metrics-listen 192.0.2.120:9480/' /etc/muster/muster-booter.env; systemctl restart muster-booter")
}

// joinBooter adds the network that begins with the two octets. It uses the installed boot loaders, because
// the site has no Debian mirror.
func (s *productionSite) joinBooter(nic, octets string) {
	s.booter.write("/root/token", s.cp1.follow("booter token", "token", "token 2>/dev/null", "10.78", octets))
	s.booter.follow("--join", "eno2 --join -", nic+" --join - --yes --loaders /usr/lib/ipxe <token")
}

// writeImage stands in for muster image build.
func (s *productionSite) writeImage() {
	blobs, err := image.OpenBlobs(filepath.Join(s.cp1.root, "root/debian-13/blobs"))
	expect.NoError(s.T, "image.OpenBlobs", err)
	variant := api.ImageVariant{Arch: "amd64"}
	for _, role := range []string{"kernel", "initrd"} {
		f := api.ImageFile{Role: role, Digest: fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(role))), Size: int64(len(role))}
		expect.NoError(s.T, "storing the blob", blobs.Put(f.Digest, f.Size, strings.NewReader(role)))
		variant.Files = append(variant.Files, f)
	}
	manifest, err := json.Marshal(api.Image{Name: "debian-13", Kind: api.LinuxImage, Variants: []api.ImageVariant{variant}})
	expect.NoError(s.T, "json.Marshal", err)
	s.cp1.write("/root/debian-13/manifest.json", string(manifest))
}

// checkBootPorts uses each of the booter's protocols through its firewall.
func (s *productionSite) checkBootPorts() {
	const pxeClient = "PXEClient:Arch:00000:UNDI:002001"
	h := s.agent
	h.write("/root/lease", "#!/bin/sh\n[ $1 != bound ] || { ip addr add $ip/24 dev eno2; echo $ip $boot_file >/root/leased; }\n")
	h.await("chmod +x lease; busybox udhcpc -fqn -t 2 -T 1 -i eno2 -s /root/lease -V " + pxeClient + " -x 0x5d:0000")
	address, loader, _ := strings.Cut(h.sh("cat leased"), " ")
	h.sh("tftp -m binary 10.77.0.1 -c get " + loader + " loader; cmp loader /usr/lib/ipxe/undionly.kpxe")
	mac, err := net.ParseMAC(strings.Fields(h.sh("ip -br link show eno2"))[2])
	expect.NoError(s.T, "net.ParseMAC", err)
	h.sh("curl -fsS http://10.77.0.1/boot/" + strings.ReplaceAll(mac.String(), ":", "-") + "/start.ipxe | grep '^#!ipxe'")
	h.sh(`exec 3<>/dev/tcp/10.77.0.1/5672; printf 'AMQP\0\0\11\1' >&3; timeout 60 grep -aqm1 PLAIN < <(dd bs=4096 count=1 <&3)`)

	// A PXE client then sends a DHCPREQUEST to port 4011. RFC 2131, section 2, has the layout.
	request := make([]byte, 236)
	copy(request, []byte{1, 1, 6, 0, 1, 2, 3, 4})       // op, htype, hlen, hops and xid
	copy(request[12:], net.ParseIP(address).To4())      // ciaddr
	copy(request[28:], mac)                             // chaddr
	request = append(request, 99, 130, 83, 99)          // the magic cookie
	request = append(request, 53, 1, 3)                 // the message type
	request = append(request, 93, 2, 0, 0)              // the architecture: x86 BIOS
	request = append(request, 60, byte(len(pxeClient))) // the vendor class, whose text follows
	h.write("/root/request", string(request)+pxeClient+"\xff")
	h.await("exec 3<>/dev/udp/10.77.0.1/4011; cat request >&3; timeout 2 dd bs=1500 count=1 <&3 | grep -aq undionly")
}

func (s *productionSite) startSecondBooter() {
	s.joinBooter("eno3", "10.78")
	s.cp1.await("muster boot booter ls -o wide | grep " + s.booter.name + "-eno3 | grep 10.78.0.1")
	s.booter.sh("systemctl is-active muster-booter; test -s /var/lib/muster-booter-eno3/bus-password")
}

func (s *productionSite) enrollAgent() {
	s.agent.sh("apt-get install /shared/dist/muster-host_*.deb")
	s.enroll("muster-host enroll")
	s.requireDelivery("enrolled")
}

func (s *productionSite) enroll(command string, tokenFlags ...string) {
	s.agent.write("/root/token", s.cp1.sh("muster auth token issue "+strings.Join(tokenFlags, " ")+" 2>/dev/null"))
	s.agent.sh(command + " --token @token --uuid " + s.agent.uuid)
}

// requireDelivery declares a new file, after any other resources, and waits until the node has it.
func (s *productionSite) requireDelivery(name string, resources ...string) {
	s.Helper()
	s.tools.write("/root/node.yaml", fmt.Sprintf("resources: [%s]", strings.Join(append(resources, "file: {path: /etc/"+name+", content: x}"), ", ")))
	s.tools.await(operator + "machine config set " + s.agent.name + " node.yaml --yes")
	s.agent.await("test -e /etc/" + name)
}

// checkPortTable compares the page's table with the sockets of the running programs.
func (s *productionSite) checkPortTable() {
	var listed, open []string // as in "musterd 8443/tcp"
	tableRow := regexp.MustCompile("(?m)^\\| `(muster[\\w-]*)` \\| (\\d+/\\w+) .*\\| (.+) \\|$")
	for _, row := range tableRow.FindAllStringSubmatch(s.guide.Text, -1) {
		program, port, when := row[1], row[2], row[3]
		if when == "always" || when == "with `--metrics-listen`" {
			listed = append(listed, program+" "+port)
		}
	}
	socket := regexp.MustCompile(`(?m)^(\w+) +\w+ +\d+ +\d+ +\S+:(\d+) .*users:\(\("(muster[\w-]*)"`)
	for _, h := range []siteHost{s.cp1, s.booter, s.agent} {
		for _, m := range socket.FindAllStringSubmatch(h.sh("ss -Hlntup"), -1) {
			protocol, port, program := m[1], m[2], m[3]
			open = append(open, program+" "+port+"/"+protocol)
		}
	}
	slices.Sort(listed)
	slices.Sort(open)
	if open = slices.Compact(open); len(open) == 0 || !slices.Equal(listed, open) {
		s.Errorf("the page lists the ports %q, but the programs listen on %q", listed, open)
	}
}

func (s *productionSite) checkClosedPorts() {
	for _, h := range []siteHost{s.balancer, s.cp1, s.db, s.booter, s.tools} {
		h.sh("systemd-run busybox httpd -f -p 9999")
		h.await(": </dev/tcp/127.0.0.1/9999")
	}
	s.agent.await(": </dev/tcp/192.0.2.130/9999") // this host has no firewall
	for _, address := range []string{"192.0.2.100:9999", "192.0.2.101:9999", "192.0.2.111:9999", "10.77.0.1:9999",
		"192.0.2.101:8443", "192.0.2.111:5432", "192.0.2.111:6432", "192.0.2.120:9480"} {
		if s.agent.reaches(address) {
			s.Errorf("a node can connect to %s", address)
		}
	}
}

func (s *productionSite) checkMonitoring() {
	s.tools.write("/etc/prometheus/muster.key", s.cp1.sh("muster auth key create --scope metrics 2>/dev/null"))
	s.cp1.copyTo(replicaCA, s.tools, "/etc/prometheus/muster-ca.pem")
	for _, replica := range []string{"192.0.2.101", "192.0.2.102"} {
		s.tools.sh("sed 's/^/Authorization: Bearer /' /etc/prometheus/muster.key | " +
			"curl -fsS --header @- --cacert /etc/prometheus/muster-ca.pem https://" + replica + ":8443/metrics | grep -c ^muster_")
	}
	s.tools.sh("curl -fsS http://192.0.2.120:9480/metrics | grep -c ^muster_")
	s.Log(s.cp1.follow("muster doctor"))
}

func (s *productionSite) checkBackup() {
	s.cp1.sh(readHowTo(s.T, "back-up-and-restore.md").block("age-keygen"))
	s.cp1.follow("muster-backup.timer")
	s.cp1.await("ls /var/lib/muster-backups/*.age; systemctl show -P ActiveState muster-backup.service | grep -x inactive")
	const restore = "musterd restore --dir restore-test --store= --blobs= --identity backup.key muster.age"
	s.cp1.copyTo(s.cp1.sh("ls /var/lib/muster-backups/*.age"), s.tools, "/root/muster.age")
	s.cp1.copyTo("/root/backup.key", s.tools, "/root/backup.key")
	s.Log(s.tools.sh(restore + "; grep -rq " + s.agent.uuid + " restore-test; rm -r restore-test"))
	if out, err := s.tools.try("truncate -s -1 muster.age\n" + restore); err == nil {
		s.Errorf("a damaged archive passed the check: %s", out)
	}
}

// checkClientAddresses has one client behind the load balancer exhaust its allowance at both replicas.
func (s *productionSite) checkClientAddresses() {
	guess := "curl -s -o /dev/null -w '%{http_code} ' --cacert ca.pem -H 'Authorization: Bearer mus_aaaaaaaaaaaa_" + strings.Repeat("a", 43) +
		"' https://192.0.2.100:8443/v1/nodes"
	s.agent.await("for i in 1 2 3 4 5 6; do " + guess + "; done | grep -v 401 | grep 429")
	if got := s.tools.sh("for i in 1 2 3 4; do " + guess + "; done"); got != "401 401 401 401" {
		s.Errorf("another client got %s, want 401 each time", got)
	}
	s.requireDelivery("at-a-limited-address")
	log := s.cp1.sh("journalctl -u musterd") + s.cp2.sh("journalctl -u musterd")
	expect.Contains(s.T, "the log of the replicas", log, "source=192.0.2.50")
	if line := regexp.MustCompile(`status=4.*source=192.0.2.100`).FindString(log); line != "" {
		s.Errorf("a replica logs the load balancer's address, want the client's: %s", line)
	}
}

// checkFailover ends each replica in turn, so the agent's is among them.
func (s *productionSite) checkFailover() {
	s.cp1.sh("systemctl stop musterd")
	s.requireDelivery("without-cp1")
	s.cp1.sh("systemctl start musterd")
	s.cp2.sh("systemctl kill --signal STOP musterd") // only the readiness check notices this
	s.requireDelivery("without-cp2")
	s.cp2.sh("systemctl kill --signal CONT musterd")
}

const tinyproxyConfig = `User tinyproxy
Group tinyproxy
Port 3128
Timeout 600
PidFile "/run/tinyproxy/tinyproxy.pid"
BasicAuth node PASSWORD
ConnectPort 8443
`

// checkProxy follows use-a-proxy.md. Only the proxy can resolve the mirror's name, and only the
// node can resolve the name that no_proxy covers.
func (s *productionSite) checkProxy() {
	const file = "/var/lib/muster-host/proxy.env"
	page := readHowTo(s.T, "use-a-proxy.md")
	setting := page.block("http_proxy=")
	page.requireAllUsed()
	s.tools.write("/etc/tinyproxy/tinyproxy.conf", tinyproxyConfig)
	s.tools.write("/root/probe/DEBIAN/control", "Package: probe\nVersion: 1\nArchitecture: all\nMaintainer: muster\nDescription: test\n")
	s.tools.write("/srv/file", "hello")
	s.tools.sh(`echo 192.0.2.130 mirror.example.net >>/etc/hosts; dpkg-deb -b probe /srv/probe.deb
		systemd-run busybox httpd -f -p 80 -h /srv; systemctl restart tinyproxy`)
	indexPackages(s.T, filepath.Join(s.tools.root, "srv"))
	s.agent.sh(`echo 192.0.2.130 proxy.example.com files.corp.example.com >>/etc/hosts
		echo 'deb [trusted=yes] http://mirror.example.net/ ./' >/etc/apt/sources.list; rm -f /etc/apt/apt.conf.d/*proxy*`)

	// The node loses its direct route to the control plane.
	cutOff := "nft 'table ip cut { chain out { type filter hook output priority 0; ip daddr 192.0.2.100 meta l4proto tcp reject with tcp reset; }; " +
		"chain in { type filter hook input priority 0; ip saddr 192.0.2.100 drop; }; }'"
	s.agent.sh(cutOff)
	agentPID := "systemctl show -P MainPID muster-host"
	before := s.agent.sh(agentPID)

	// With the page's setting, the agent, apt and downloads use the proxy, except for the name in no_proxy.
	s.agent.write(file, setting)
	download := func(path, host string) string {
		return fmt.Sprintf("file: {path: %s, url: 'http://%s/file', sha256: %x}", path, host, sha256.Sum256([]byte("hello")))
	}
	s.requireDelivery("through-the-proxy", "package: {name: probe}",
		download("/etc/proxied", "mirror.example.net"), download("/etc/direct", "files.corp.example.com"))
	s.agent.await("dpkg -s probe; grep hello /etc/proxied; grep hello /etc/direct")

	// Without the setting, the same agent process connects directly again.
	s.agent.sh("rm " + file + "; nft delete table ip cut")
	s.tools.sh("systemctl stop tinyproxy")
	s.requireDelivery("direct-again")
	expect.Equal(s.T, "the agent's PID after the proxy came and went", s.agent.sh(agentPID), before)

	// An enrollment through the proxy saves the setting from its environment.
	s.tools.sh("systemctl start tinyproxy")
	s.agent.sh(cutOff)
	s.enroll("env "+strings.ReplaceAll(setting, "\n", " ")+"muster-host enroll --again", "--as", s.agent.name)
	if got, want := s.agent.sh("stat -c %a "+file+"; cat "+file), "600\n"+strings.TrimSpace(setting); got != want {
		s.Errorf("the mode and content of %s after the enrollment: got %q, want %q", file, got, want)
	}
	s.requireDelivery("enrolled-through-the-proxy")
}

// checkRemoval requires that purging the package leaves no booter running or enabled.
func (s *productionSite) checkRemoval() {
	left := s.booter.sh("dpkg --purge muster &>/dev/null; ss -Hlnup; find /etc/systemd -name 'muster-booter*'")
	expect.NotContains(s.T, "the sockets and units after the purge", left, "muster")
}
