package boot

import (
	"bytes"
	"cmp"
	"iter"
	"math/bits"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// unknownArch matches a client whose architecture is missing or has no known meaning.
const unknownArch = -1

// A quirk is a workaround for faulty boot firmware: an api.FirmwareQuirk, parsed so that applying it
// does not allocate.
type quirk struct {
	api.FirmwareQuirk

	traits      traits // the architectures and kinds of client that it may match
	macPrefixes [][]byte
	userClass   pattern // nil matches every client
	options     []optionPattern
	edits       []dhcp.Option // changes to the reply; a nil value drops the option
}

// traits is a bit set of architectures (bits 0 to otherArch) and kinds of client (the higher bits).
// A request has one architecture and one kind, so a single comparison rules out most quirks.
type traits uint64

const (
	// otherArch is the bit for every architecture that is missing or has no known meaning.
	otherArch  = 48
	allArchs   = traits(1)<<(otherArch+1) - 1
	allClients = ^allArchs
)

// archTrait returns the bit of an architecture code, which may be unknownArch.
func archTrait(code int) traits {
	if !isKnownArch(code) {
		code = otherArch
	}
	return 1 << code
}

// clientTrait returns the bit of a kind of client.
func clientTrait(c api.BootClient) traits {
	return 1 << (otherArch + 1 + slices.Index(api.BootClients, c))
}

// traits returns the bits of the request's architecture and of its kind of client.
func (r *Request) traits() traits {
	if !r.HasArch {
		return archTrait(unknownArch) | clientTrait(r.client())
	}
	return archTrait(int(r.Arch)) | clientTrait(r.client())
}

// traitsOf returns the architectures and kinds of client that m accepts. An empty list accepts all.
func traitsOf(m *api.QuirkMatch) traits {
	var archs, clients traits
	for _, a := range m.Architectures {
		archs |= archTrait(a)
	}
	for _, c := range m.Clients {
		clients |= clientTrait(c)
	}
	return cmp.Or(archs, allArchs) | cmp.Or(clients, allClients)
}

// An optionPattern requires that a request has a DHCP option whose value matches a pattern.
type optionPattern struct {
	code    byte
	pattern pattern
}

// A pattern is a text with * wildcards, stored as the literal parts between them.
type pattern [][]byte

// matches reports whether the pattern matches all of b.
func (p pattern) matches(b []byte) bool {
	b, ok := bytes.CutPrefix(b, p[0])
	if !ok {
		return false
	}
	if len(p) == 1 { // the pattern has no wildcard
		return len(b) == 0
	}
	for _, part := range p[1 : len(p)-1] {
		_, b, ok = bytes.Cut(b, part)
		if !ok {
			return false
		}
	}
	return bytes.HasSuffix(b, p[len(p)-1])
}

// A quirkTable holds a site's quirks in the order in which they apply. It is immutable.
type quirkTable struct{ rows []quirk }

var builtinTable = (&quirkTable{}).with(builtinQuirks)

// with returns a table that has the quirks of t followed by the given quirks. A quirk whose name is
// already in t replaces that row. An invalid quirk is skipped, although the control plane never stores one.
func (t *quirkTable) with(list []api.FirmwareQuirk) *quirkTable {
	if len(list) == 0 {
		return t
	}
	rows := slices.Clone(t.rows)
	for _, f := range list[:min(len(list), api.MaxQuirks)] {
		k, err := parseQuirk(f)
		if err != nil {
			continue
		}
		if i := slices.IndexFunc(rows, func(r quirk) bool { return r.Name == k.Name }); i >= 0 {
			rows[i] = k
		} else {
			rows = append(rows, k)
		}
	}
	// Drop the quirks that have no effect. Such a quirk exists only to turn off the built-in quirk of the
	// same name, which it has replaced above.
	return &quirkTable{slices.DeleteFunc(rows, func(k quirk) bool { return !k.hasEffect() })}
}

// apply returns the quirks that match a request. For a DHCP request, a matching quirk may also overwrite
// the client's architecture or kind in q, and later quirks are matched against the new values.
func (t *quirkTable) apply(q *Request) Quirks {
	if q.Via != DHCP && q.Quirks.table == t {
		// Reuse the quirks that matched the machine's DHCP request, because the table is still the same.
		return q.Quirks
	}
	set := Quirks{table: t}
	requestTraits := q.traits()
	for i := range t.rows {
		k := &t.rows[i]
		switch {
		case q.Via == DHCP && k.traits&requestTraits == requestTraits && k.matches(q):
			k.correct(q)
			requestTraits = q.traits()
		case q.Via != DHCP && k.matchesFileRequest(q):
		default:
			continue
		}
		set.bits |= 1 << i
	}
	return set
}

// matches reports whether k applies to a DHCP request. It does not check the kind of client, because
// the caller has already compared the traits.
func (k *quirk) matches(q *Request) bool {
	if !k.matchesArch(q) || !k.matchesMAC(q.MAC) {
		return false
	}
	if q.packet == nil {
		return len(k.options) == 0 && k.userClass == nil
	}
	for _, o := range k.options {
		if v := q.packet.Get(o.code); v == nil || !o.pattern.matches(v) {
			return false
		}
	}
	return k.userClass == nil || q.packet.HasUserClass(k.userClass.matches)
}

// matchesArch reports whether k lists the request's architecture, or lists none.
func (k *quirk) matchesArch(q *Request) bool {
	for _, a := range k.Match.Architectures {
		if q.HasArch && a == int(q.Arch) {
			return true
		}
		if a == unknownArch && (!q.HasArch || !isKnownArch(int(q.Arch))) {
			return true
		}
	}
	return len(k.Match.Architectures) == 0
}

// matchesMAC reports whether k lists a prefix of m, or lists no prefixes.
func (k *quirk) matchesMAC(m dhcp.MAC) bool {
	for _, prefix := range k.macPrefixes {
		if bytes.HasPrefix(m[:], prefix) {
			return true
		}
	}
	return len(k.macPrefixes) == 0
}

// matchesFileRequest reports whether k applies to a TFTP or HTTP request when the policy
// has changed since the machine's DHCP request, or the booter did not see that request.
func (k *quirk) matchesFileRequest(q *Request) bool {
	dhcpConditions := len(k.Match.Architectures) + len(k.Match.Clients) + len(k.options) + len(k.userClass)
	if dhcpConditions == 0 {
		return k.matchesMAC(q.MAC)
	}
	// A file request carries no DHCP fields. Apply k if a quirk of its name matched the DHCP request.
	for earlier := range q.Quirks.all() {
		if earlier.Name == k.Name {
			return true
		}
	}
	return false
}

// correct overwrites the client's architecture and kind in q, if k says to treat the client as another.
func (k *quirk) correct(q *Request) {
	if a := k.Effect.TreatAsArch; a != nil {
		q.Arch, q.HasArch = uint16(*a), true
	}
	switch k.Effect.TreatAs {
	case api.ClientPXE:
		q.IPXE, q.Class = false, dhcp.PXEClass
	case api.ClientHTTP:
		q.IPXE, q.Class = false, dhcp.HTTPClass
	case api.ClientUBoot:
		q.IPXE, q.Class = false, dhcp.UBootClass
	case api.ClientIPXE:
		q.IPXE, q.Features = true, 0
	case api.ClientOther:
		q.IPXE, q.Class = false, dhcp.OtherClass
	}
}

func (k *quirk) hasEffect() bool {
	e := &k.Effect
	changesClient := e.TreatAs != "" || e.TreatAsArch != nil
	changesReply := e.Loader != "" || len(k.edits) > 0 || e.Broadcast
	limitsTFTP := e.TFTPMaxBlkSize != 0 || e.TFTPMaxWindowSize != 0
	return changesClient || changesReply || limitsTFTP
}

// Quirks is the set of quirks that apply to a request. The zero value is empty.
type Quirks struct {
	table *quirkTable
	bits  uint64 // one bit per row of table; api.MaxQuirks leaves 16 bits for the built-in quirks
}

// Equal reports whether two sets have the same quirks. Sets from different versions of the boot
// policy are equal only if both are empty.
func (s Quirks) Equal(o Quirks) bool { return s == o || s.bits|o.bits == 0 }

// all yields the quirks in the order in which they apply.
func (s Quirks) all() iter.Seq[*quirk] {
	return func(yield func(*quirk) bool) {
		for b := s.bits; b != 0; b &= b - 1 { // each step clears the lowest set bit
			if !yield(&s.table.rows[bits.TrailingZeros64(b)]) {
				return
			}
		}
	}
}

// loader returns the name of the boot loader that the quirks choose, or "". The last choice wins.
func (s Quirks) loader() (name string) {
	for k := range s.all() {
		if k.Effect.Loader != "" {
			name = k.Effect.Loader
		}
	}
	return name
}

// TFTPLimits returns the largest block size and window that the quirks allow. Zero means
// no limit. If several quirks set the same limit, the last one wins.
func (s Quirks) TFTPLimits() (blksize, window int) {
	for k := range s.all() {
		if n := k.Effect.TFTPMaxBlkSize; n != 0 {
			blksize = n
		}
		if n := k.Effect.TFTPMaxWindowSize; n != 0 {
			window = n
		}
	}
	return blksize, window
}

// wantsBroadcast reports whether a quirk asks for broadcast replies.
func (s Quirks) wantsBroadcast() bool {
	for k := range s.all() {
		if k.Effect.Broadcast {
			return true
		}
	}
	return false
}

// maxQuirkText limits the length in bytes of a list of quirks' names or effects, so that the list fits
// in one field of a boot trace.
const maxQuirkText = 250

// String returns the comma-separated quirk names.
func (s Quirks) String() string { return s.join(func(k *quirk) string { return k.Name }) }

// Effects returns the quirks' effects, in the format of FormatQuirk.
func (s Quirks) Effects() string {
	return s.join(func(k *quirk) string { return strings.Join(quirkSettings(k.FirmwareQuirk, effectFields), ",") })
}

// join returns the text of each quirk, comma-separated and cut to maxQuirkText bytes.
func (s Quirks) join(text func(*quirk) string) string {
	var all []string
	for k := range s.all() {
		all = append(all, text(k))
	}
	joined := strings.Join(all, ",")
	if len(joined) > maxQuirkText {
		return strings.ToValidUTF8(joined[:maxQuirkText], "") + "…"
	}
	return joined
}
