package inventory

import (
	"fmt"
	"strings"
	"testing"
)

// poolOf spells a pool: groups such as "mirror/1/0 a+ b- c0 ?-", of a type, what it
// bears, its least, and members that are online (+), offline (0), failing (!) or
// absent (-), or take another's place (*); ? is a disk that nobody knows.
func poolOf(groups ...string) *Pool {
	p := new(Pool)
	for _, text := range groups {
		words := strings.Fields(text)
		kind := strings.Split(words[0], "/")
		g := PoolGroup{Type: kind[0]}
		fmt.Sscan(kind[1], &g.Bears)
		fmt.Sscan(kind[2], &g.Least)
		for _, w := range words[1:] {
			m := PoolMember{Newcomer: strings.HasSuffix(w, "*"), Name: "/dev/" + w[:1], State: map[byte]MemberState{'+': MemberOnline, '0': MemberOffline, '!': MemberFailing, '-': MemberAbsent}[w[1]]}
			if w[:1] != "?" {
				m.Identity = w[:1]
			}
			g.Members = append(g.Members, m)
		}
		p.Groups = append(p.Groups, g)
	}
	return p
}

func TestPoolWithout(t *testing.T) {
	busy, damaged := poolOf("mirror/1/0 a+ b+"), poolOf("mirror/1/0 a+ b+")
	busy.Busy, damaged.Damaged = "data is being copied", "1 data errors"
	for _, c := range []struct {
		pool    *Pool
		disk    string
		leaving string
		want    string // what the refusal says; empty: it can
	}{
		{poolOf("disk/0/0 a+"), "a", "", "group of one disk has no redundancy"},
		{poolOf("disk/0/0 a+"), "b", "", ""}, // it is none of its disks
		{poolOf("mirror/1/0 a+ b+"), "a", "", ""},
		{poolOf("mirror/1/0 a+ b+"), "a", "b", "no more than 1 can be missing, with 1 other that is on the way out"},
		{poolOf("mirror/1/0 a+ b+"), "a", "a", ""},
		{poolOf("mirror/1/0 a+ b0"), "a", "b", "1 is online, no more than 1 can be missing"},
		{poolOf("mirror/1/0 a+ b0"), "b", "", ""}, // it is out
		{poolOf("mirror/1/0 a+ b!"), "b", "", ""}, // the pool does without it already
		{poolOf("mirror/1/0 a+ b!"), "a", "", "no more than 1 can be missing"},
		{poolOf("mirror/1/0 a+ ?-"), "a", "", "no more than 1 can be missing"},
		{poolOf("mirror/1/0 a+ ?-"), "b", "", ""}, // pulled
		{poolOf("mirror/1/0 a! ?-"), "b", "", "not all of its data can be read"},
		{poolOf("mirror/2/0 a+ b+ c+"), "a", "b", ""},
		{poolOf("mirror/2/0 a+ b+ c+"), "a", "b c", "no more than 2 can be missing"},
		{poolOf("mirror/1/0 a+ b+", "mirror/1/0 c+ d+"), "a", "c", ""}, // each group for itself
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 c+"), "c", "", "no redundancy"},
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 ?-"), "a", "", "not all of its data can be read"},
		{poolOf("raidz1/1/0 a+ b+ c+"), "a", "", ""},
		{poolOf("raidz1/1/0 a+ b+ c+"), "a", "b", "no more than 1 can be missing"},
		{poolOf("raidz2/2/0 a+ b+ c+ d+"), "a", "b", ""},
		{poolOf("raidz2/2/0 a+ b+ c0 d+"), "a", "b", "3 are online, no more than 2 can be missing"},
		{poolOf("mirror/1/0 a+ b+", "log/0/0 c+"), "c", "", ""},
		{poolOf("mirror/1/0 a+ b0", "cache/0/0 c+", "spare/0/0 d-"), "c", "", ""},
		{poolOf("mirror/1/0 a+ b+ c+*"), "c", "", ""}, // it does not hold its data yet
		{poolOf("raid1/1/2 a+ b+ c+*"), "a", "", "cannot be made of fewer than 2"},
		{poolOf("mirror/1/0 a0 b+ c+*"), "b", "", "1 is online, no more than 1 can be missing"},
		{poolOf("mirror/2/0 a+ b+ a+"), "a", "", "2 disks of its pool have its identity"},
		{busy, "a", "", "its pool is busy (data is being copied)"},
		{busy, "c", "", ""},
		{damaged, "a", "", "has lost data already (1 data errors)"},
		// btrfs empties a disk onto the others.
		{poolOf("single/0/1 a+"), "a", "", "no redundancy"},
		{poolOf("single/0/1 a+ b+"), "a", "", ""},
		{poolOf("single/0/1 a+ b+"), "a", "b", "cannot be made of fewer than 1"},
		{poolOf("raid1/1/2 a+ b+"), "a", "", "cannot be made of fewer than 2"},
		{poolOf("raid1/1/2 a+ ?-"), "b", "", ""},
		{poolOf("raid1/1/2 a+ ?-"), "a", "", "1 is online: no more can be taken out"},
		{poolOf("raid1/1/2 a+ b+ c+"), "a", "", ""},
		{poolOf("raid1/1/2 a+ b+ c+"), "a", "b", "cannot be made of fewer than 2"},
		{poolOf("raid1/1/2 a+ b+ ?-"), "a", "", "no more can be taken out"},
	} {
		got := c.pool.Without(c.disk, strings.Fields(c.leaving))
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s without %s, %q leaving: %q, not %q", c.pool.Health(), c.disk, c.leaving, got, c.want)
		}
	}
}

// What is allowed of a group leaves it readable, whatever there is: all groups of up
// to four disks in every state.
func TestPoolStaysReadable(t *testing.T) {
	states := []MemberState{MemberOnline, MemberOffline, MemberFailing, MemberAbsent}
	allowed := 0
	for n := 1; n <= 4; n++ {
		for bears := 0; bears < n; bears++ {
			for code := 0; code < 1<<(2*n); code++ {
				g := PoolGroup{Type: "raidz", Bears: bears}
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
					if !p.Uses(id) || p.Without(id, nil) != "" {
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
		t.Errorf("only %d were allowed", allowed)
	}
}

// What a pool is once a disk has left is said before; of one that it does not use
// there is nothing to say.
func TestPoolCost(t *testing.T) {
	for want, c := range map[string]*Pool{
		"degraded until another disk takes its place: its mirror of 2 disks is one short, and one more lost, and data is lost": poolOf("mirror/1/0 a+ b+"),
		"its mirror of 3 disks is one short, and it bears the loss of 1 more":                                                  poolOf("mirror/2/0 a+ b+ c+"),
		"its raidz2 of 4 disks is one short, and one more lost, and data is lost":                                              poolOf("raidz2/2/0 a+ b0 c+ d+"),
		"it bears the loss of 1 more":  poolOf("raidz2/2/0 a! b+ c+ d+"), // the pool does without it already
		"its pool is without this log": poolOf("mirror/1/0 b+ c+", "log/0/0 a+"),
		"copied to the other disks":    poolOf("raid1/1/2 a+ b+ c+"),
	} {
		if got := c.Cost("a"); !strings.Contains(got, want) {
			t.Errorf("%q, not %q", got, want)
		}
	}
	for _, p := range []*Pool{poolOf("mirror/1/0 a0 b+"), poolOf("mirror/1/0 b+ c+"), poolOf("mirror/1/0 b+ c+ a+*")} {
		if got := p.Cost("a"); got != "" {
			t.Errorf("%s: %s", p.Health(), got)
		}
	}
}

// Another disk takes a disk's own place, or that of one that is missing.
func TestPoolReplaceable(t *testing.T) {
	for _, c := range []struct {
		pool       *Pool
		at, refuse string
	}{
		{poolOf("mirror/1/0 a+ b+"), "a", ""},
		{poolOf("disk/0/0 a+"), "a", ""},
		{poolOf("mirror/1/0 b+ ?-"), "?", ""},
		{poolOf("mirror/1/0 b+ c+", "raidz1/1/0 d+ ?0 e+"), "?", ""},
		{poolOf("mirror/1/0 a0 b+", "mirror/1/0 c+ ?-"), "a", ""},
		{poolOf("mirror/1/0 b+ ?-", "mirror/1/0 c+ ?-"), "", "2 groups of its pool miss a disk"},
		{poolOf("mirror/1/0 b+ ?-", "log/0/0 ?-"), "", "2 groups of its pool miss a disk"},
		{poolOf("cache/0/0 ?-", "raidz2/2/0 b+ c+ ?- ?-"), "?", ""},
		{poolOf("raidz1/1/0 ?+ d+"), "", "misses no disk"},
		{poolOf("mirror/1/0 b+ c+"), "", "does not use it, and misses no disk"},
		{poolOf("mirror/1/0 b+ c+ ?-*"), "", "misses no disk"},
		{poolOf("mirror/1/0 b+ c+", "spare/0/0 a+"), "a", "keeps nothing on a spare disk"},
		{poolOf("mirror/1/0 b+ c+", "log/0/0 a+"), "a", ""},
		{poolOf("mirror/1/0 a+ b+", "disk/0/0 ?-"), "a", "not all of its data can be read"},
		{poolOf("mirror/1/0 b+ ?+"), "", "misses no disk"}, // one without an identity is in use
		{poolOf("mirror/1/0 b+ ?!"), "", "misses no disk"},
		{poolOf("mirror/1/0 b+ ?+", "mirror/1/0 c+ ?-"), "?", ""},
		{poolOf("mirror/1/0 a+ a+"), "a", "2 disks of its pool have its identity"},
		{poolOf("mirror/1/0 a! b+ a+*", "spare/0/0 c+"), "a", "2 disks of its pool have its identity"},
		{poolOf("mirror/1/0 b+ c! a+*", "spare/0/0 a+"), "a", ""}, // a spare in use
	} {
		got := c.pool.Replaceable("a")
		if (got == "") != (c.refuse == "") || !strings.Contains(got, c.refuse) {
			t.Errorf("%s: %q, not %q", c.pool.Health(), got, c.refuse)
		}
		if _, m := c.pool.Place("a"); (m == nil) != (c.at == "") || m != nil && (m.Name != "/dev/"+c.at || m.Identity == "" && m.State != MemberAbsent && m.State != MemberOffline) {
			t.Errorf("%s: the place is %+v, not %s", c.pool.Health(), m, c.at)
		}
	}
	uneven := poolOf("raid1/0/2 a+ b+")
	uneven.Groups[0].Uneven = true
	for p, want := range map[*Pool]bool{poolOf("mirror/1/0 a+ b+"): true, poolOf("mirror/1/0 b+ c+ a+*"): false, poolOf("mirror/1/0 a! b+"): false, poolOf("mirror/1/0 b+ c+"): false, uneven: false} {
		if p.Holds("a") != want {
			t.Errorf("%s: %v", p.Health(), !want)
		}
	}
	if !strings.HasPrefix(uneven.Health(), "degraded (what was written") {
		t.Error(uneven.Health())
	}
}

func TestPoolHealth(t *testing.T) {
	for text, p := range map[string]*Pool{
		"whole": poolOf("mirror/1/0 a+ b+", "spare/0/0 c+"),
		"degraded (/dev/b of its mirror is offline)":    poolOf("mirror/1/0 a+ b0"),
		"degraded (/dev/c of its cache is absent)":      poolOf("mirror/1/0 a+ b+", "cache/0/0 c-"),
		"unreadable (/dev/a of its disk is failing; x)": {Groups: poolOf("disk/0/0 a!").Groups, Damaged: "x"},
	} {
		if got := p.Health(); got != text {
			t.Errorf("%q, not %q", got, text)
		}
	}
	if p := poolOf("mirror/1/0 a0 b-"); p.Uses("a") || p.Uses("b") || p.Uses("") || p.Uses("c") {
		t.Error("it uses what it does not")
	}
}

func TestPoolTookPlace(t *testing.T) {
	for members, want := range map[string]bool{"x+ b+": true, "x+ b!": true, "x+ a+": false, "x+ a+ b+*": false, "x+ ?- b+*": false, "x+ a+ b+": false} {
		if poolOf("mirror/1/0 "+members).TookPlace("b", "a") != want {
			t.Errorf("%s: %v", members, !want)
		}
	}
}
