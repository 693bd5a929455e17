package inventory

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Pool is a node's own pool as its host finds it now: its disks in groups, each
// of which holds its data by itself.
type Pool struct {
	Kind   api.PoolKind `json:"kind"`
	GUID   string       `json:"guid"`
	Groups []PoolGroup  `json:"groups"`
	// Busy is why its redundancy is not to be counted on for now: data is being
	// copied. Damaged is what the pool says of data that it has lost.
	Busy    string `json:"busy,omitempty"`
	Damaged string `json:"damaged,omitempty"`
}

// A PoolGroup is one of a pool's groups of disks.
type PoolGroup struct {
	Type string `json:"type"` // disk, mirror, raidz1 …; log, cache, spare, which hold no data
	// Bears is how many of its disks can be missing without a loss.
	Bears int `json:"bears"`
	// Least, if any, is the fewest disks that it can be made of: a disk that is taken
	// out is emptied onto the others first, as btrfs does.
	Least int `json:"least,omitempty"`
	// Uneven: what was written while a disk was missing is spread more weakly than
	// the rest.
	Uneven  bool         `json:"uneven,omitempty"`
	Members []PoolMember `json:"members"`
}

// A PoolMember is one disk of a pool.
type PoolMember struct {
	Identity string      `json:"identity,omitempty"` // empty: no disk here is it
	Name     string      `json:"name"`               // as the pool calls it
	State    MemberState `json:"state"`
	// Newcomer: it is taking another's place, and does not hold its data yet.
	Newcomer bool `json:"newcomer,omitempty"`
}

// A MemberState is what a pool makes of one of its disks.
type MemberState string

const (
	MemberOnline  MemberState = "online"
	MemberOffline MemberState = "offline" // it was taken out, and its place is kept
	MemberFailing MemberState = "failing" // it is there, and the pool does not rely on it
	MemberAbsent  MemberState = "absent"
)

// Auxiliary tells whether the pool holds no data there.
func (g *PoolGroup) Auxiliary() bool {
	return g.Type == "log" || g.Type == "cache" || g.Type == "spare"
}

// places is how many disks it is made of.
func (g *PoolGroup) places() (n int) {
	for _, m := range g.Members {
		if !m.Newcomer {
			n++
		}
	}
	return n
}

// lacking is how many of its disks do not hold what they should.
func (g *PoolGroup) lacking() (n int) {
	for _, m := range g.Members {
		if m.State != MemberOnline && !m.Newcomer {
			n++
		}
	}
	return n
}

// Readable tells whether all of a group's data is there.
func (g *PoolGroup) Readable() bool { return g.Auxiliary() || g.lacking() <= g.Bears }

// Find is the place of a disk in the pool, or nil.
func (p *Pool) Find(identity string) (*PoolGroup, *PoolMember) {
	for i := range p.Groups {
		g := &p.Groups[i]
		for k := range g.Members {
			if identity != "" && g.Members[k].Identity == identity {
				return g, &g.Members[k]
			}
		}
	}
	return nil, nil
}

// Uses tells whether the pool reads or writes a disk.
func (p *Pool) Uses(identity string) bool {
	_, m := p.Find(identity)
	return m != nil && m.State != MemberOffline && m.State != MemberAbsent
}

// Holds tells whether a disk is a whole member: all that it should hold is on it.
func (p *Pool) Holds(identity string) bool {
	g, m := p.Find(identity)
	return m != nil && m.State == MemberOnline && !m.Newcomer && !g.Uneven
}

// TookPlace tells whether a disk that was to take the place of an old one has: the pool
// counts on it, and there is no way back to the other.
func (p *Pool) TookPlace(identity, old string) bool {
	_, m := p.Find(identity)
	return m != nil && !m.Newcomer && !p.Uses(old)
}

// Place is the group and the member whose place another disk is to take: the disk
// itself, or one that is missing. Nobody can tell which of those it was, which makes no
// difference within one group; among several there is no place.
func (p *Pool) Place(identity string) (*PoolGroup, *PoolMember) {
	if g, m := p.Find(identity); m != nil {
		return g, m
	}
	if short := p.short(); len(short) == 1 {
		return short[0], short[0].missing()
	}
	return nil, nil
}

// short are the groups that miss a disk which another could stand for.
func (p *Pool) short() (all []*PoolGroup) {
	for i := range p.Groups {
		if g := &p.Groups[i]; g.missing() != nil && !g.keepsNothing() {
			all = append(all, g)
		}
	}
	return all
}

func (g *PoolGroup) keepsNothing() bool { return g.Type == "cache" || g.Type == "spare" }

// missing is the first of its members that no disk here is, or nil.
func (g *PoolGroup) missing() *PoolMember {
	for k := range g.Members {
		m := &g.Members[k]
		unused := m.State == MemberAbsent || m.State == MemberOffline // one that is used may have no identity, too
		if unused && m.Identity == "" && !m.Newcomer {
			return m
		}
	}
	return nil
}

// Replaceable says why no other disk can take the place of this one; empty: one can.
func (p *Pool) Replaceable(identity string) string {
	if why := cmp.Or(p.unreadable(), p.twins(identity)); why != "" {
		return why
	}
	switch g, m := p.Place(identity); {
	case m == nil && len(p.short()) > 1:
		return fmt.Sprintf("%d groups of its pool miss a disk, and nobody can tell which it was of: plug it in again, or make the others whole at the machine (zpool status, zpool replace)", len(p.short()))
	case m == nil:
		return "its pool does not use it, and misses no disk"
	case g.keepsNothing():
		return "its pool keeps nothing on a " + g.Type + " disk: take it out (muster disk graceful-remove)"
	}
	return ""
}

func (p *Pool) unreadable() string {
	for i := range p.Groups {
		if g := &p.Groups[i]; !g.Readable() {
			return fmt.Sprintf("of its pool's %s only %s: not all of its data can be read as it is", g.describe(), g.present())
		}
	}
	return ""
}

// twins says that an identity is that of several disks, so that nobody can tell which
// is meant. A spare in use is listed twice, and is one.
func (p *Pool) twins(identity string) string {
	n := 0
	for i := range p.Groups {
		for _, m := range p.Groups[i].Members {
			if identity != "" && m.Identity == identity && !p.Groups[i].Auxiliary() {
				n++
			}
		}
	}
	if n < 2 {
		return ""
	}
	return fmt.Sprintf("%d disks of its pool have its identity, and nobody can tell which is meant", n)
}

// Cost says what a pool is once a disk has left it that it can do without; empty:
// nothing changes.
func (p *Pool) Cost(identity string) string {
	g, m := p.Find(identity)
	switch {
	case !p.Uses(identity) || m.Newcomer:
		return ""
	case g.Auxiliary():
		return fmt.Sprintf("its pool is without this %s; all data stays where it is", g.Type)
	case g.Least > 0:
		return fmt.Sprintf("what is on it is copied to the other disks of its pool's %s first, which have less room for it; the pool stays whole", g.describe())
	}
	bears := g.Bears - g.lacking()
	if m.State == MemberOnline {
		bears--
	}
	more := "one more lost, and data is lost"
	if bears > 0 {
		more = fmt.Sprintf("it bears the loss of %d more", bears)
	}
	return fmt.Sprintf("its pool is degraded until another disk takes its place: its %s is one short, and %s", g.describe(), more)
}

// Without says why a disk cannot be taken out of the pool with all data staying
// readable, when the others of leaving are on their way out as well; empty: it can
// be, or nothing is left to take out.
func (p *Pool) Without(identity string, leaving []string) string {
	if why := cmp.Or(p.unreadable(), p.twins(identity)); why != "" {
		return why
	}
	g, at := p.Find(identity)
	switch {
	case !p.Uses(identity) || g.Auxiliary() || at.Newcomer:
		return ""
	case p.Damaged != "":
		return "its pool has lost data already (" + p.Damaged + "): what is left may be on this disk"
	case p.Busy != "":
		return "its pool is busy (" + p.Busy + "): wait until that is over"
	}
	out := []string{identity}
	for _, other := range leaving {
		if in, m := p.Find(other); in == g && m.State == MemberOnline && !slices.Contains(out, other) {
			out = append(out, other)
		}
	}
	if at.State != MemberOnline {
		out = out[1:] // the pool does without it already
	}
	also := ""
	if len(out) > 1 {
		also = fmt.Sprintf(", with %s on the way out", api.Count(len(out)-1, "other that is", "others that are"))
	}
	left := g.places() - g.lacking() - len(out)
	switch {
	case g.Bears == 0 && g.Least == 0 || g.Least > 0 && g.places() == 1:
		return fmt.Sprintf("its pool's %s has no redundancy: without it data is lost", g.describe())
	case g.Least > 0 && g.lacking() > 0:
		return fmt.Sprintf("of its pool's %s only %s: no more can be taken out", g.describe(), g.present())
	case g.Least > 0 && left < g.Least:
		return fmt.Sprintf("its pool's %s cannot be made of fewer than %d%s", g.describe(), g.Least, also)
	case g.Least == 0 && g.lacking()+len(out) > g.Bears:
		return fmt.Sprintf("of its pool's %s, %s, no more than %d can be missing%s", g.describe(), g.present(), g.Bears, also)
	}
	return ""
}

func (g *PoolGroup) describe() string {
	if g.places() == 1 {
		return "group of one disk"
	}
	return fmt.Sprintf("%s of %d disks", g.Type, g.places())
}

func (g *PoolGroup) present() string {
	n := g.places() - g.lacking()
	if n == 1 {
		return "1 is online"
	}
	return fmt.Sprintf("%d are online", n)
}

// Health says in a word how the pool is: whole, degraded, unreadable; and why.
func (p *Pool) Health() string {
	word := "whole"
	var why []string
	for i := range p.Groups {
		g := &p.Groups[i]
		for _, m := range g.Members {
			if m.State != MemberOnline {
				why = append(why, fmt.Sprintf("%s of its %s is %s", m.Name, g.Type, m.State))
			}
		}
		if g.Uneven {
			why = append(why, "what was written while a disk was missing is on fewer disks than the rest")
		}
		switch {
		case !g.Readable():
			word = "unreadable"
		case (g.lacking() > 0 || g.Uneven) && word == "whole":
			word = "degraded"
		}
	}
	for _, text := range []string{p.Busy, p.Damaged} {
		if text != "" {
			why = append(why, text)
		}
	}
	if len(why) == 0 {
		return word
	}
	return word + " (" + strings.Join(why, "; ") + ")"
}
