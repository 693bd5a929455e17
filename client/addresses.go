package client

import (
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode"

	"muster.internal/api"
)

// Addresses holds the addresses of one control plane: those that were configured, and those
// that its replicas advertise. Clients use one address until it fails, then the next. It is
// safe for concurrent use, and clients that share it fail over together.
type Addresses struct {
	// OnFailover, unless it is nil, is called when an address responds after another has failed.
	// An outage of all addresses therefore causes at most one call. Set it before the first request.
	OnFailover func(Failover)
	// Proxy, unless it is nil, replaces http.ProxyFromEnvironment. Set it before creating a Client.
	Proxy func(*http.Request) (*url.URL, error)

	proxyRoots *x509.CertPool // replaces the system's CAs in tests

	configured []string
	save       func([]string)

	mu         sync.Mutex
	list       []string // the first is in use
	saved      []string // the list when it was last saved
	advertised string   // the last api.AddressesHeader
	pending    Failover // the first failure since an address last responded
}

// A Failover is a move from one address to another.
type Failover struct {
	From, To string
	Cause    error // why From was left
}

func (f Failover) String() string {
	cause := f.Cause
	if u := new(Unreachable); errors.As(cause, &u) {
		cause = u.Err // without the address
	}
	return fmt.Sprintf("the control plane at %s failed (%v); now using %s", f.From, cause, f.To)
}

// NewAddresses returns the addresses in configured, which has the form
// https://HOST:PORT[,https://HOST:PORT]...
//
// To remember addresses across restarts, store each list that is passed to save, and pass the
// last one as saved. Both may be nil. save must not call a Client.
func NewAddresses(configured string, saved []string, save func([]string)) (*Addresses, error) {
	a := &Addresses{save: save}
	for _, text := range strings.Split(configured, ",") {
		text = strings.TrimSuffix(strings.TrimSpace(text), "/")
		if strings.Contains(text, "@") { // not quoted, because it may have a password
			return nil, errors.New("the control plane's address must be https://HOST:PORT, without a user name or password")
		}
		if !isAddress(text) {
			return nil, fmt.Errorf("the control plane's address must be https://HOST:PORT, not %q", text)
		}
		a.configured = append(a.configured, text)
	}
	saved = slices.DeleteFunc(slices.Clone(saved), func(s string) bool { return !isOrigin(s) && !slices.Contains(a.configured, s) })
	a.list = union(saved, a.configured)
	a.saved = a.list
	return a, nil
}

// isAddress reports whether API paths can be appended to s, and its host can be dialed.
func isAddress(s string) bool {
	u, err := url.Parse(s)
	if err != nil || u.Scheme != "https" || !isHost(u.Hostname()) || strings.HasSuffix(u.Host, ":") || strings.ContainsAny(s, `?#"' `) {
		return false
	}
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	return err == nil && port > 0 || u.Port() == ""
}

// isHost reports whether s is an IP address or has the form of a host name.
func isHost(s string) bool {
	if _, err := netip.ParseAddr(s); err == nil {
		return true
	}
	labels := strings.Split(strings.TrimSuffix(s, "."), ".")
	return strings.Trim(s, "0123456789.") != "" && !slices.Contains(labels, "") && !strings.ContainsFunc(s, func(r rune) bool {
		return r <= unicode.MaxASCII && !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_.", r)
	})
}

// isOrigin reports whether s has exactly the form https://HOST[:PORT].
func isOrigin(s string) bool {
	u, err := url.Parse(s)
	return err == nil && u.Hostname() != "" && s == "https://"+u.Host
}

// union concatenates lists without duplicates.
func union(lists ...[]string) (all []string) {
	for _, s := range slices.Concat(lists...) {
		if !slices.Contains(all, s) {
			all = append(all, s)
		}
	}
	return all
}

// All returns the addresses in the order in which they will be tried.
func (a *Addresses) All() []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.list)
}

// current returns the address in use, the number of addresses, and whether the control plane
// has advertised any. One that does also sends keepalives.
func (a *Addresses) current() (address string, count int, advertises bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.list[0], len(a.list), a.advertised != ""
}

// markFailed moves on to the next address, unless a concurrent call already has.
func (a *Addresses) markFailed(address string, cause error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.list[0] == address {
		a.list = slices.Concat(a.list[1:], a.list[:1])
		if a.pending.From == "" {
			a.pending = Failover{From: address, Cause: cause}
		}
	}
}

// reportFailover calls OnFailover if the response from address completes one.
func (a *Addresses) reportFailover(address string) {
	var f Failover
	a.mu.Lock()
	if a.list[0] == address { // otherwise it is a late response from an address that was left
		f, a.pending = a.pending, Failover{}
	}
	a.mu.Unlock()
	if f.To = address; f.From != "" && f.From != f.To && a.OnFailover != nil {
		a.OnFailover(f)
	}
}

// markWorking records that address responded with the given api.AddressesHeader. Saving only
// now keeps an outage from causing a write for every attempt.
func (a *Addresses) markWorking(address, advertised string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if advertised != "" && advertised != a.advertised {
		a.advertised = advertised
		others := slices.DeleteFunc(strings.Split(advertised, ","), func(s string) bool { return !isOrigin(s) })
		others = others[:min(len(others), api.MaxAddresses)]
		// The clients of a failed replica spread over the remaining ones.
		rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
		a.list = union([]string{address}, others, a.configured)
	}
	isKnown := func(s string) bool { return slices.Contains(a.saved, s) }
	unchanged := a.list[0] == a.saved[0] && len(a.list) == len(a.saved) && !slices.ContainsFunc(a.list, func(s string) bool { return !isKnown(s) })
	if a.save != nil && !unchanged {
		a.saved = a.list
		a.save(slices.Clone(a.list))
	}
}
