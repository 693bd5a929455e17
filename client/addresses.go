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
// that its replicas advertise. Clients use one address until it fails, then the next. An Addresses
// is safe for concurrent use, and clients that share one fail over together.
type Addresses struct {
	// OnFailover, unless it is nil, is called when an address responds after another has failed.
	// So an outage of all addresses causes at most one call, when it ends. Set OnFailover before the
	// first request.
	OnFailover func(Failover)
	// Proxy, unless it is nil, replaces http.ProxyFromEnvironment. Set it before creating a Client.
	Proxy func(*http.Request) (*url.URL, error)
	// Transport, unless it is nil, replaces the network, as in a simulation. It returns the transport of a
	// client with the given Trust, and is responsible for verifying the server. Set it before creating a Client.
	Transport func(Trust) http.RoundTripper
	// Clock, unless it is nil, replaces real time, as in a simulation. Set it before creating a Client.
	Clock Clock

	proxyRoots *x509.CertPool // replaces the system's CAs in tests

	configured []string
	save       func([]string)

	mu         sync.Mutex
	list       []string // all addresses; the first is in use
	saved      []string // the list when it was last saved
	advertised string   // the latest value of the response header api.AddressesHeader
	pending    Failover // the first failure since an address last responded
}

// A Failover records that clients have switched from one address of the control plane to another.
type Failover struct {
	From, To string
	Cause    error // the error at From that caused the switch
}

// String describes the failover for a log.
func (f Failover) String() string {
	cause := f.Cause
	if u, ok := errors.AsType[*Unreachable](cause); ok {
		cause = u.Err // the wrapper's text would repeat the address
	}
	return fmt.Sprintf("the control plane at %s failed (%v); now using %s", f.From, cause, f.To)
}

// NewAddresses parses its first argument, which has the form
// https://HOST:PORT[,https://HOST:PORT]... It returns an error if an address is malformed or has a
// user name.
//
// To remember addresses across restarts, supply a save callback that stores the list it is given, and
// pass the most recently stored list as savedList. Both may be nil. The callback must not call a Client.
func NewAddresses(configured string, savedList []string, save func([]string)) (*Addresses, error) {
	a := &Addresses{save: save}
	for _, text := range strings.Split(configured, ",") {
		text = strings.TrimSuffix(strings.TrimSpace(text), "/")
		if strings.Contains(text, "@") { // the error omits the address, which may contain a password
			return nil, errors.New("the control plane's address must be https://HOST:PORT, without a user name or password")
		}
		if !isAddress(text) {
			return nil, fmt.Errorf("the control plane's address must be https://HOST:PORT, not %q", text)
		}
		a.configured = append(a.configured, text)
	}
	savedList = slices.DeleteFunc(slices.Clone(savedList), func(s string) bool { return !isOrigin(s) && !slices.Contains(a.configured, s) })
	a.list = union(savedList, a.configured)
	a.saved = a.list
	return a, nil
}

// isAddress reports whether API paths can be appended to s, and its host can be dialed.
func isAddress(s string) bool {
	u, err := url.Parse(s)
	if err != nil {
		return false
	}
	if u.Scheme != "https" || !isHost(u.Hostname()) || strings.ContainsAny(s, `?#"' `) {
		return false
	}
	if u.Port() == "" {
		return !strings.HasSuffix(u.Host, ":") // the port may be omitted, but not empty
	}
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	return err == nil && port > 0
}

// isHost reports whether s is an IP address or has the form of a host name.
func isHost(s string) bool {
	if _, err := netip.ParseAddr(s); err == nil {
		return true
	}
	isNumeric := strings.Trim(s, "0123456789.") == "" // such as an invalid IPv4 address
	hasEmptyLabel := slices.Contains(strings.Split(strings.TrimSuffix(s, "."), "."), "")
	hasInvalidCharacter := strings.ContainsFunc(s, func(r rune) bool {
		if r > unicode.MaxASCII {
			return false // internationalized names are allowed
		}
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_.", r)
	})
	return !isNumeric && !hasEmptyLabel && !hasInvalidCharacter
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
// has advertised its addresses. A control plane that advertises addresses also supports keepalives.
func (a *Addresses) current() (address string, count int, advertises bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.list[0], len(a.list), a.advertised != ""
}

// markFailed moves a failed address to the end of the list, so that the next address is used. It
// does nothing if a concurrent call has already switched to another address.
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

// reportFailover is called when the given address has responded. It calls OnFailover if another address had
// failed before.
func (a *Addresses) reportFailover(address string) {
	var f Failover
	a.mu.Lock()
	if a.list[0] == address { // a late response from an address that is no longer in use does not count
		f, a.pending = a.pending, Failover{}
	}
	a.mu.Unlock()
	f.To = address
	if f.From != "" && f.From != f.To && a.OnFailover != nil {
		a.OnFailover(f)
	}
}

// markWorking records that the given address has responded, and updates a.list from the argument
// advertised, which is the response's api.AddressesHeader.
//
// The list is saved here, and not after each failure, so that an outage does not cause a write for
// every attempt.
func (a *Addresses) markWorking(address, advertised string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if advertised != "" && advertised != a.advertised {
		a.advertised = advertised
		others := slices.DeleteFunc(strings.Split(advertised, ","), func(s string) bool { return !isOrigin(s) })
		others = others[:min(len(others), api.MaxAddresses)]
		// A random order spreads the clients of a failed replica over the remaining replicas.
		rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
		a.list = union([]string{address}, others, a.configured)
	}
	// The order of the addresses after the first is random, so a change in that order alone is not saved.
	hasNewAddress := slices.ContainsFunc(a.list, func(s string) bool { return !slices.Contains(a.saved, s) })
	hasChanged := a.list[0] != a.saved[0] || len(a.list) != len(a.saved) || hasNewAddress
	if a.save != nil && hasChanged {
		a.saved = a.list
		a.save(slices.Clone(a.list))
	}
}
