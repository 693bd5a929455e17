package inventory

import (
	"fmt"
	"strings"
	"testing"
)

// poolOf builds a pool from groups such as "mirror/1/0 a+ b- c0 ?-". The first field is
// type/FaultTolerance/MinDisks. Each member is online (+), offline (0), failing (!) or
// absent (-), and may be an incoming replacement (*). The name ? is a disk without an
// identity.
func poolOf(groups ...string) *Pool {
	p := new(Pool)
	for _, text := range groups {
		words := strings.Fields(text)
		kind := strings.Split(words[0], "/")
		g := PoolGroup{Type: kind[0]}
		fmt.Sscan(kind[1], &g.FaultTolerance)
		fmt.Sscan(kind[2], &g.MinDisks)
		for _, w := range words[1:] {
			m := PoolMember{Incoming: strings.HasSuffix(w, "*"), Name: "/dev/" + w[:1], State: map[byte]MemberState{'+': MemberOnline, '0': MemberOffline, '!': MemberFailing, '-': MemberAbsent}[w[1]]}
			if w[:1] != "?" {
				m.Identity = w[:1]
			}
			g.Members = append(g.Members, m)
		}
		p.Groups = append(p.Groups, g)
	}
	return p
}

func TestPoolRemovalBlocker(t *testing.T) {
	busy, damaged := poolOf("mirror/1/0 a+ b+"), poolOf("mirror/1/0 a+ b+")
	busy.Busy, damaged.Damaged = "data is being copied", "1 data errors"
	for _, c := range []struct {
		pool    *Pool
		disk    string
		leaving string
		want    string // substring of the reason; empty if removal is allowed
	}{
		{poolOf("disk/0/0 a+"), "a", "", "single-disk group has no redundancy"},
		{poolOf("disk/0/0 a+"), "b", "", ""}, // not a member
		{poolOf("mirror/1/0 a+ b+"), "a", "", ""},
		{poolOf("mirror/1/0 a+ b+"), "a", "b", "at most 1 may be missing, with 1 other disk being removed"},
		{poolOf("mirror/1/0 a+ b+"), "a", "a", ""},
		{poolOf("mirror/1/0 a+ b0"), "a", "b", "1 is online and at most 1 may be missing"},
		{poolOf("mirror/1/0 a+ b0"), "b", "", ""}, // already offline
		{poolOf("mirror/1/0 a+ b!"), "b", "", ""}, // the pool already does not rely on it
		{poolOf("mirror/1/0 a+ b!"), "a", "", "at most 1 may be missing"},
		{poolOf("mirror/1/0 a+ ?-"), "a", "", "at most 1 may be missing"},
		{poolOf("mirror/1/0 a+ ?-"), "b", "", ""}, // already unplugged
		{poolOf("mirror/1/0 a! ?-"), "b", "", "some data is already unreadable"},
		{poolOf("mirror/2/0 a+ b+ c+"), "a", "b", ""},
		{poolOf("mirror/2/0 a+ b+ c+"), "a", "b c", "at most 2 may be missing"},
		{poolOf("mirror/1/0 a+ b+", "mirror/1/0 c+ d+"), "a", "c", ""}, // groups are independent
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 c+"), "c", "", "no redundancy"},
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 ?-"), "a", "", "some data is already unreadable"},
		{poolOf("raidz1/1/0 a+ b+ c+"), "a", "", ""},
		{poolOf("raidz1/1/0 a+ b+ c+"), "a", "b", "at most 1 may be missing"},
		{poolOf("raidz2/2/0 a+ b+ c+ d+"), "a", "b", ""},
		{poolOf("raidz2/2/0 a+ b+ c0 d+"), "a", "b", "3 are online and at most 2 may be missing"},
		{poolOf("mirror/1/0 a+ b+", "log/0/0 c+"), "c", "", ""},
		{poolOf("mirror/1/0 a+ b0", "cache/0/0 c+", "spare/0/0 d-"), "c", "", ""},
		{poolOf("mirror/1/0 a+ b+ c+*"), "c", "", ""}, // an incoming replacement has no data yet
		{poolOf("raid1/1/2 a+ b+ c+*"), "a", "", "cannot shrink below 2"},
		{poolOf("mirror/1/0 a0 b+ c+*"), "b", "", "1 is online and at most 1 may be missing"},
		{poolOf("mirror/2/0 a+ b+ a+"), "a", "", "2 disks in its pool have the same identity"},
		{busy, "a", "", "its pool is busy (data is being copied)"},
		{busy, "c", "", ""},
		{damaged, "a", "", "has already lost data (1 data errors)"},
		// btrfs moves a disk's data to the other disks.
		{poolOf("single/0/1 a+"), "a", "", "no redundancy"},
		{poolOf("single/0/1 a+ b+"), "a", "", ""},
		{poolOf("single/0/1 a+ b+"), "a", "b", "cannot shrink below 1"},
		{poolOf("raid1/1/2 a+ b+"), "a", "", "cannot shrink below 2"},
		{poolOf("raid1/1/2 a+ ?-"), "b", "", ""},
		{poolOf("raid1/1/2 a+ ?-"), "a", "", "1 is online, so no more disks can be removed"},
		{poolOf("raid1/1/2 a+ b+ c+"), "a", "", ""},
		{poolOf("raid1/1/2 a+ b+ c+"), "a", "b", "cannot shrink below 2"},
		{poolOf("raid1/1/2 a+ b+ ?-"), "a", "", "no more disks can be removed"},
	} {
		got := c.pool.RemovalBlocker(c.disk, strings.Fields(c.leaving))
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s without %s, %q leaving: got %q, want %q", c.pool.Health(), c.disk, c.leaving, got, c.want)
		}
	}
}

// Every allowed removal must leave the group readable. The test covers all groups of up
// to four disks in every state.
func TestPoolStaysReadable(t *testing.T) {
	states := []MemberState{MemberOnline, MemberOffline, MemberFailing, MemberAbsent}
	allowed := 0
	for n := 1; n <= 4; n++ {
		for tolerance := 0; tolerance < n; tolerance++ {
			for code := 0; code < 1<<(2*n); code++ {
				g := PoolGroup{Type: "raidz", FaultTolerance: tolerance}
				for k := range n {
					m := PoolMember{Identity: string(rune('a' + k)), State: states[code>>(2*k)&3]}
					if m.State == MemberAbsent {
						m.Identity = ""
					}
					g.Members = append(g.Members, m)
				}
				p := &Pool{Groups: []PoolGroup{g}}
				for k := range n {
					id := string(rune('a' + k))
					if !p.Uses(id) || p.RemovalBlocker(id, nil) != "" {
						continue
					}
					allowed++
					was := p.Groups[0].Members[k].State
					p.Groups[0].Members[k].State = MemberOffline
					if !p.Groups[0].Readable() {
						t.Fatalf("%+v", p)
					}
					p.Groups[0].Members[k].State = was
				}
			}
		}
	}
	if allowed < 100 {
		t.Errorf("only %d removals were allowed", allowed)
	}
}

// RemovalImpact must describe the pool after a removal, and return "" for a disk that
// the pool does not use.
func TestPoolRemovalImpact(t *testing.T) {
	for want, c := range map[string]*Pool{
		"degraded until the disk is replaced: the mirror of 2 disks is one disk short, and one more disk failure would lose data": poolOf("mirror/1/0 a+ b+"),
		"the mirror of 3 disks is one disk short, and can tolerate the loss of 1 more":                                            poolOf("mirror/2/0 a+ b+ c+"),
		"the raidz2 of 4 disks is one disk short, and one more disk failure would lose data":                                      poolOf("raidz2/2/0 a+ b0 c+ d+"),
		"can tolerate the loss of 1 more": poolOf("raidz2/2/0 a! b+ c+ d+"), // the pool already does not rely on it
		"its pool loses this log disk":    poolOf("mirror/1/0 b+ c+", "log/0/0 a+"),
		"copied to the other disks":       poolOf("raid1/1/2 a+ b+ c+"),
	} {
		if got := c.RemovalImpact("a"); !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	for _, p := range []*Pool{poolOf("mirror/1/0 a0 b+"), poolOf("mirror/1/0 b+ c+"), poolOf("mirror/1/0 b+ c+ a+*")} {
		if got := p.RemovalImpact("a"); got != "" {
			t.Errorf("%s: %s", p.Health(), got)
		}
	}
}

// A replacement takes the slot of the disk itself or of a missing disk.
func TestPoolReplacementBlocker(t *testing.T) {
	for _, c := range []struct {
		pool       *Pool
		at, refuse string
	}{
		{poolOf("mirror/1/0 a+ b+"), "a", ""},
		{poolOf("disk/0/0 a+"), "a", ""},
		{poolOf("mirror/1/0 b+ ?-"), "?", ""},
		{poolOf("mirror/1/0 b+ c+", "raidz1/1/0 d+ ?0 e+"), "?", ""},
		{poolOf("mirror/1/0 a0 b+", "mirror/1/0 c+ ?-"), "a", ""},
		{poolOf("mirror/1/0 b+ ?-", "mirror/1/0 c+ ?-"), "", "2 groups in its pool are missing a disk"},
		{poolOf("mirror/1/0 b+ ?-", "log/0/0 ?-"), "", "2 groups in its pool are missing a disk"},
		{poolOf("cache/0/0 ?-", "raidz2/2/0 b+ c+ ?- ?-"), "?", ""},
		{poolOf("raidz1/1/0 ?+ d+"), "", "is not missing a disk"},
		{poolOf("mirror/1/0 b+ c+"), "", "does not use it and is not missing a disk"},
		{poolOf("mirror/1/0 b+ c+ ?-*"), "", "is not missing a disk"},
		{poolOf("mirror/1/0 b+ c+", "spare/0/0 a+"), "a", "stores no data on a spare disk"},
		{poolOf("mirror/1/0 b+ c+", "log/0/0 a+"), "a", ""},
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 ?-"), "a", "some data is already unreadable"},
		{poolOf("mirror/1/0 b+ ?+"), "", "is not missing a disk"}, // a disk without an identity is in use
		{poolOf("mirror/1/0 b+ ?!"), "", "is not missing a disk"},
		{poolOf("mirror/1/0 b+ ?+", "mirror/1/0 c+ ?-"), "?", ""},
		{poolOf("mirror/1/0 a+ a+"), "a", "2 disks in its pool have the same identity"},
		{poolOf("mirror/1/0 a! b+ a+*", "spare/0/0 c+"), "a", "2 disks in its pool have the same identity"},
		{poolOf("mirror/1/0 b+ c! a+*", "spare/0/0 a+"), "a", ""}, // a spare in use
	} {
		got := c.pool.ReplacementBlocker("a")
		if (got == "") != (c.refuse == "") || !strings.Contains(got, c.refuse) {
			t.Errorf("%s: got %q, want %q", c.pool.Health(), got, c.refuse)
		}
		if _, m := c.pool.FindSlot("a"); (m == nil) != (c.at == "") || m != nil && (m.Name != "/dev/"+c.at || m.Identity == "" && m.State != MemberAbsent && m.State != MemberOffline) {
			t.Errorf("%s: got slot %+v, want %s", c.pool.Health(), m, c.at)
		}
	}
	uneven := poolOf("raid1/0/2 a+ b+")
	uneven.Groups[0].Uneven = true
	for p, want := range map[*Pool]bool{poolOf("mirror/1/0 a+ b+"): true, poolOf("mirror/1/0 b+ c+ a+*"): false, poolOf("mirror/1/0 a! b+"): false, poolOf("mirror/1/0 b+ c+"): false, uneven: false} {
		if p.IsSynced("a") != want {
			t.Errorf("%s: %v", p.Health(), !want)
		}
	}
	if !strings.HasPrefix(uneven.Health(), "degraded (data written") {
		t.Error(uneven.Health())
	}
}

func TestPoolHealth(t *testing.T) {
	for text, p := range map[string]*Pool{
		"healthy": poolOf("mirror/1/0 a+ b+", "spare/0/0 c+"),
		"degraded (/dev/b in its mirror is offline)":    poolOf("mirror/1/0 a+ b0"),
		"degraded (/dev/c in its cache is absent)":      poolOf("mirror/1/0 a+ b+", "cache/0/0 c-"),
		"unreadable (/dev/a in its disk is failing; x)": {Groups: poolOf("disk/0/0 a!").Groups, Damaged: "x"},
	} {
		if got := p.Health(); got != text {
			t.Errorf("got %q, want %q", got, text)
		}
	}
	if p := poolOf("mirror/1/0 a0 b-"); p.Uses("a") || p.Uses("b") || p.Uses("") || p.Uses("c") {
		t.Error("Uses returned true for an offline, absent or unknown disk")
	}
}

func TestPoolHasReplaced(t *testing.T) {
	for members, want := range map[string]bool{"x+ b+": true, "x+ b!": true, "x+ a+": false, "x+ a+ b+*": false, "x+ ?- b+*": false, "x+ a+ b+": false} {
		if poolOf("mirror/1/0 "+members).HasReplaced("b", "a") != want {
			t.Errorf("%s: %v", members, !want)
		}
	}
}
