package vmtest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed"
)

// A Site uses one /24 network. Its bridge has the address .1, and its hosts have .11 and .12.
const (
	segment      = "10.98.0."
	GuestAddress = segment + "200"
)

// A Request is a message to the test agent on a host, which is the program vmtest/agent. Without Put,
// Remove or Stop, it only asks for the guest's status.
type Request struct {
	Name, Placement string
	Put             *resource.VM
	Remove, Stop    bool
	// Breakpoint makes the agent pause after it has recorded this step of a migration, until a later
	// request changes the breakpoint.
	Breakpoint *resource.MigrationStep
}

// A Response answers a Request.
type Response struct {
	resource.GuestStatus
	Waiting bool   // the agent is waiting at the breakpoint
	Failure string // the error of Put, Remove or Stop; empty after success
}

// A Site is two containers with libvirt on one bridge, and a web server with the guest's image.
// Create it as root, in new network and mount namespaces.
type Site struct {
	Hosts [2]*Host
	// Dir is mounted at /shared on the hosts, and served at URL.
	Dir, URL string
	checksum string
	ca       tls.Certificate
	cleanup  []func()
}

// A Host is one container of a Site. Its name is also its node ID.
type Host struct {
	Name, Address, Root string
	site                *Site
	leader              string // the PID of its systemd
	agent               *exec.Cmd
	requests            io.WriteCloser
	responses           *json.Decoder
}

// NewSite starts a site with its files in dir. The first argument is the hosts' root file system, as
// the function Root returns it. The last argument is the path of scripts/nspawn.
func NewSite(root, dir, nspawn string) (s *Site, err error) {
	s = &Site{Dir: filepath.Join(dir, "shared"), URL: "http://" + segment + "1"}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	if err := errors.Join(
		unix.Mount("none", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""),
		os.Mkdir(s.Dir, 0o755),
		build(filepath.Join(s.Dir, "agent"), "agent"),
	); err != nil {
		return s, err
	}
	if err := testbed.HideOtherContainers(); err != nil {
		return s, err
	}
	if _, s.checksum, err = Image(root, s.Dir); err != nil {
		return s, err
	}

	// Create the bridge, and serve the shared directory on it.
	const createBridge = "ip link set lo up; ip link add site0 address 02:00:00:00:00:01 type bridge; " +
		"ip addr add " + segment + "1/24 dev site0; ip link set site0 up"
	if _, err := run(exec.Command("sh", "-ec", createBridge)); err != nil {
		return s, err
	}
	l, err := net.Listen("tcp", segment+"1:80")
	if err != nil {
		return s, err
	}
	s.cleanup = append(s.cleanup, func() { l.Close() })
	go http.Serve(l, http.FileServer(http.Dir(s.Dir)))

	caTemplate := &x509.Certificate{Subject: pkix.Name{CommonName: "site"}, IsCA: true, KeyUsage: x509.KeyUsageCertSign}
	if s.ca, err = issue(caTemplate, nil); err != nil {
		return s, err
	}
	userData := []byte(UserData(GuestAddress + "/24"))
	if err := errors.Join(s.save("ca", s.ca), os.WriteFile(filepath.Join(s.Dir, "user-data"), userData, 0o600)); err != nil {
		return s, err
	}
	for i, name := range []string{"a", "b"} {
		h := &Host{Name: name, Address: fmt.Sprint(segment, 11+i), Root: filepath.Join(dir, name), site: s}
		s.Hosts[i] = h
		if err := h.boot(root, nspawn); err != nil {
			return s, err
		}
	}
	return s, nil
}

// Close stops the hosts.
func (s *Site) Close() {
	for i := len(s.cleanup) - 1; i >= 0; i-- {
		s.cleanup[i]()
	}
}

// Guest returns the declaration of the test guest.
func (s *Site) Guest() *resource.VM {
	return &resource.VM{Name: "guest", CPUs: 1, MemoryMiB: MemoryMiB, Bridge: "br0", UserDataFile: "/shared/user-data",
		Disks: []resource.VMDisk{{Name: "root", SizeMiB: DiskMiB, URL: s.URL + "/guest.qcow2", SHA256: s.checksum}}}
}

// issue creates a key and a certificate that is valid for a day. If ca is nil, the certificate is self-signed.
func issue(template *x509.Certificate, ca *tls.Certificate) (c tls.Certificate, err error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return c, err
	}
	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().Add(24 * time.Hour)
	template.BasicConstraintsValid = true
	if ca == nil {
		ca = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, ca.Leaf, key.Public(), ca.PrivateKey)
	if err != nil {
		return c, err
	}
	leaf, err := x509.ParseCertificate(der)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, err
}

// NodeCertificate returns a client certificate like a node's. If trusted is set, the site's CA signs
// the certificate. Otherwise the certificate is self-signed.
func (s *Site) NodeCertificate(node string, trusted bool) (tls.Certificate, error) {
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: node},
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if !trusted {
		return issue(template, nil)
	}
	return issue(template, &s.ca)
}

func encode(c tls.Certificate) (certificate, key []byte) {
	der, _ := x509.MarshalPKCS8PrivateKey(c.PrivateKey) // cannot fail for ECDSA
	certificate = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Leaf.Raw})
	key = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	return certificate, key
}

func (s *Site) save(name string, c tls.Certificate) error {
	certificate, key := encode(c)
	return os.WriteFile(filepath.Join(s.Dir, name+".pem"), append(certificate, key...), 0o600)
}

// boot starts the host's container on a writable overlay of the given root file system, waits for its
// systemd, configures its network and starts its agent.
func (h *Host) boot(root, nspawn string) error {
	s := h.site
	certificate, err := s.NodeCertificate(h.Name, true)
	if err != nil {
		return err
	}
	if err := errors.Join(os.Mkdir(h.Root, 0o755), os.Mkdir(h.Root+".upper", 0o755), os.Mkdir(h.Root+".work", 0o755)); err != nil {
		return err
	}
	layers := fmt.Sprintf("lowerdir=%s,upperdir=%s.upper,workdir=%[2]s.work", root, h.Root)
	if err := unix.Mount("overlay", h.Root, "overlay", 0, layers); err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, func() { unix.Unmount(h.Root, unix.MNT_DETACH) })
	if err := errors.Join(Configure(h.Root), s.save(h.Name, certificate)); err != nil {
		return err
	}

	system := exec.Command(nspawn, "-b", "-D", h.Root, "--network-bridge=site0", "--console=read-only",
		"--machine="+h.Name, "--hostname="+h.Name,
		"--uuid="+strings.Repeat("5ca1ab1"+h.Name, 4), "--bind="+s.Dir+":/shared")
	system.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := system.Start(); err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, func() {
		h.KillAgent()
		if err := exec.Command("kill", "-9", h.leader).Run(); err != nil {
			system.Process.Kill() // the container's systemd could not be killed, so kill nspawn itself
		}
		system.Wait()
	})
	booted := testbed.Poll(func() bool {
		child, _ := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", system.Process.Pid))
		h.leader = strings.TrimSpace(string(child))
		if name, _ := os.ReadFile("/proc/" + h.leader + "/comm"); string(name) != "systemd\n" {
			return false
		}
		state, _ := h.Run("systemctl is-system-running")
		return state == "running" || state == "degraded"
	})
	if !booted {
		return fmt.Errorf("host %s did not boot", h.Name)
	}
	if _, err := h.Run(BridgeScript(h.Address + "/24")); err != nil {
		return err
	}
	return h.StartAgent()
}

func (h *Host) command(args ...string) *exec.Cmd {
	return exec.Command("nsenter", append([]string{"-t", h.leader, "-m", "-u", "-i", "-n", "-p", "-C"}, args...)...)
}

// Run runs shell commands on the host.
func (h *Host) Run(script string) (string, error) { return run(h.command("sh", "-ec", script)) }

// Log returns the path of the agent's log.
func (h *Host) Log() string { return filepath.Join(h.site.Dir, h.Name+".log") }

// StartAgent starts the agent, unless it is running.
func (h *Host) StartAgent() error {
	if h.agent != nil {
		return nil
	}
	const script = "echo $$ >/run/agent.pid; exec /shared/agent /shared/%s.pem /shared/ca.pem 2>>/shared/%[1]s.log"
	c := h.command("sh", "-c", fmt.Sprintf(script, h.Name))
	requests, err := c.StdinPipe()
	if err != nil {
		return err
	}
	responses, err := c.StdoutPipe()
	if err != nil {
		return err
	}
	if err := c.Start(); err != nil {
		return err
	}
	h.agent, h.requests, h.responses = c, requests, json.NewDecoder(responses)
	_, err = h.Call(Request{}) // waits until the agent answers
	return err
}

// KillAgent kills the agent, if it is running.
func (h *Host) KillAgent() {
	if h.agent != nil {
		h.Run("kill -9 $(cat /run/agent.pid)")
		h.requests.Close()
		h.agent.Wait()
		h.agent = nil
	}
}

// Call sends a request for the test guest to the agent.
func (h *Host) Call(q Request) (a Response, err error) {
	if h.agent == nil {
		return a, errors.New("the agent is not running")
	}
	q.Name = "guest"
	if err := json.NewEncoder(h.requests).Encode(q); err != nil {
		return a, err
	}
	if err := h.responses.Decode(&a); err != nil {
		return a, err
	}
	if a.Failure != "" {
		return a, errors.New(a.Failure)
	}
	return a, nil
}

// SetCable connects the host to the network, or disconnects it.
func (h *Host) SetCable(connected bool) error {
	// The link is taken off the bridge but stays up, so that packets are lost silently, as with a fault
	// further away in the network. A link that is down would make connections fail at once.
	setting := "nomaster"
	if connected {
		setting = "master site0"
	}
	_, err := run(exec.Command("sh", "-c", "ip link set vb-"+h.Name+" "+setting))
	return err
}

// EnableRemoteAccess lets virsh migrate guests to and from this host, with TLS for every stream.
func (h *Host) EnableRemoteAccess() error {
	c, err := issue(&x509.Certificate{
		Subject:     pkix.Name{CommonName: h.Name},
		IPAddresses: []net.IP{net.ParseIP(h.Address)},
		KeyUsage:    x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	}, &h.site.ca)
	if err != nil {
		return err
	}
	ca, _ := encode(h.site.ca)
	certificate, key := encode(c)
	files := map[string][]byte{"CA/cacert": ca, "qemu/ca-cert": ca}
	for _, role := range []string{"client", "server"} {
		files["libvirt/"+role+"cert"] = certificate
		files["libvirt/private/"+role+"key"] = key
		files["qemu/"+role+"-cert"] = certificate
		files["qemu/"+role+"-key"] = key
	}
	for name, content := range files {
		path := filepath.Join(h.Root, "etc/pki", name+".pem")
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, content, 0o644)); err != nil {
			return err
		}
	}
	_, err = h.Run("systemctl stop libvirtd.service; systemctl start libvirtd-tls.socket libvirtd.service")
	return err
}
