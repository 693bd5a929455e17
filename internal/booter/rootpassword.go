package booter

import (
	"context"
	"maps"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

const (
	// secretTimeout limits how long a boot waits for the control plane before
	// continuing without its root password.
	secretTimeout = 3 * time.Second
	// nonceTTL is how long a booting machine has to exchange its nonce for its root password hash.
	nonceTTL = 15 * time.Minute
)

// secretNonces holds one single-use nonce per machine, which the booting machine exchanges for its
// root password hash. The hashes themselves are not stored here.
type secretNonces struct {
	mu     sync.Mutex
	issued map[dhcp.MAC]issuedNonce
}

type issuedNonce struct {
	nonce string
	until time.Time
}

// issue creates a nonce for a boot and invalidates the machine's previous one.
func (s *secretNonces) issue(m dhcp.MAC, now time.Time) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.issued == nil {
		s.issued = map[dhcp.MAC]issuedNonce{}
	}
	maps.DeleteFunc(s.issued, func(_ dhcp.MAC, old issuedNonce) bool { return now.After(old.until) })
	nonce := newNonce()
	s.issued[m] = issuedNonce{nonce, now.Add(nonceTTL)}
	return nonce
}

// redeem reports whether nonce is valid for machine m, and consumes it if so.
func (s *secretNonces) redeem(m dhcp.MAC, nonce string, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	issued, ok := s.issued[m]
	if !ok || issued.nonce != nonce || now.After(issued.until) {
		return false
	}
	delete(s.issued, m)
	return true
}

// isFromMachine reports whether remote, the source of a request, has the IP address that d assigns to
// the machine. Callers use it so that other clients that request the machine's boot script get no
// secret or nonce, and cannot invalidate the machine's nonce. A booter on loopback accepts any
// address, because machines have no addresses of their own there.
func (b *Booter) isFromMachine(d *boot.Decision, remote string) bool {
	from, err := netip.ParseAddrPort(remote)
	if err != nil {
		return false
	}
	return from.Addr().Unmap() == d.Address.Addr() || b.sharedAddress
}

// bootSecrets returns the secret inputs of a boot script: a nonce for fetching the root
// password hash or, if the boot loader must pass it to the kernel, the hash itself.
func (b *Booter) bootSecrets(r *http.Request, m dhcp.MAC, d *boot.Decision, rec *api.BootRecord) (x boot.Extra) {
	if r.Method != http.MethodGet {
		return x
	}
	bootsNodeImage := d.Mode == boot.Node && d.Image != nil && !d.BootsDisk()
	if !bootsNodeImage || !rec.RootPassword {
		return x
	}
	if !b.isFromMachine(d, r.RemoteAddr) {
		b.counters.add(countSecretsRefused)
		b.log.Debug("boot script requested from an address other than the machine's; omitting the root password", "mac", m.String(), "from", r.RemoteAddr)
		return x
	}
	nonce := b.secrets.issue(m, b.now())
	if d.Image.Kind == api.LinuxImage {
		x.Nonce = nonce
		return x
	}
	// SmartOS cannot fetch the hash, so the booter redeems the nonce on its behalf.
	if b.secrets.redeem(m, nonce, b.now()) {
		x.RootShadow = b.rootPassword(r.Context(), m, nonce)
	}
	return x
}

// rootPassword fetches the root password hash for one boot. On failure it logs a warning and returns
// "", and the machine boots without it.
func (b *Booter) rootPassword(ctx context.Context, m dhcp.MAC, nonce string) string {
	ctx, cancel := context.WithTimeout(ctx, secretTimeout)
	defer cancel()
	s, err := b.cfg.Control.TakeRootPassword(ctx, m.String(), api.BootSecretRequest{Booter: b.cfg.Name, Nonce: nonce})
	if err != nil {
		b.log.Warn("the machine boots without its root password: cannot fetch it from the control plane", "mac", m.String(), "error", err)
		return ""
	}
	if !boot.ValidShadow(s.RootPasswordHash) {
		b.log.Warn("the machine boots without its root password: the control plane returned an invalid crypt(3) hash", "mac", m.String())
		return ""
	}
	return s.RootPasswordHash
}

// serveRootPassword serves a machine's root password hash once. The request must carry
// the boot's nonce and come from the machine's reserved address.
func (b *Booter) serveRootPassword(w http.ResponseWriter, r *http.Request, q *fileRequest, nonce string) {
	// Apply the same boot policy as to a request for one of the machine's boot files.
	d, _ := q.decide(boot.File)
	if !authorize(w, q, "root password", &d, 0) {
		return
	}
	mayRedeem := r.Method == http.MethodGet && d.Mode == boot.Node && b.isFromMachine(&d, r.RemoteAddr)
	if !mayRedeem || !b.secrets.redeem(q.mac, nonce, b.now()) {
		q.finish(outcomeRefused, "", 0)
		writeError(w, http.StatusNotFound, "the nonce is invalid or already used")
		return
	}
	hash := b.rootPassword(r.Context(), q.mac, nonce)
	if hash == "" {
		q.finish(outcomeFailed, "", 0)
		writeError(w, http.StatusServiceUnavailable, "cannot fetch the root password from the control plane")
		return
	}
	writeText(w, r, []byte(hash+"\n"))
	q.finish(outcomeDone, "", 0)
}
