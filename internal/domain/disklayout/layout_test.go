package disklayout_test

import (
	"bytes"
	"encoding/json"
	"os"
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"

	"pgregory.net/rapid"
)

type testCase struct {
	ID      int                `json:"id"`
	Why     string             `json:"why"`
	Request disklayout.Request `json:"request"`
	Result  struct {
		disklayout.Result
		Error string `json:"error"`
	} `json:"result"`
}

func cases(t testing.TB) []testCase {
	b, err := os.ReadFile("testdata/cases.json")
	if err != nil {
		t.Fatal(err)
	}
	var cs []testCase
	if err := json.Unmarshal(b, &cs); err != nil {
		t.Fatal(err)
	}
	return cs
}

// Plan matches the SmartOS tool's recorded results for 200 inventories, except that it
// rejects the one-disk mirrors that the tool produces.
func TestPlanMatchesSmartOS(t *testing.T) {
	cs := cases(t)
	if len(cs) != 200 {
		t.Fatalf("got %d cases, want 200", len(cs))
	}
	for _, c := range cs {
		got, err := disklayout.Plan(c.Request)
		if oneDiskMirror(c.Result.Result) {
			if err == nil || !strings.Contains(err.Error(), "without a partner") {
				t.Errorf("case %d (%s): a mirror of one disk must be refused, got %v", c.ID, c.Why, err)
			}
			continue
		}
		if text(err) != c.Result.Error {
			t.Errorf("case %d (%s): got error %q, want %q", c.ID, c.Why, text(err), c.Result.Error)
			continue
		}
		g, _ := json.Marshal(got)
		w, _ := json.Marshal(c.Result.Result)
		if err == nil && !bytes.Equal(g, w) {
			t.Errorf("case %d (%s):\n got %s\nwant %s", c.ID, c.Why, g, w)
		}
	}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

func oneDiskMirror(r disklayout.Result) bool {
	for _, v := range r.VDevs {
		if v.Type == "mirror" && len(v.Devices) == 1 {
			return true
		}
	}
	return false
}

func requests(t *rapid.T) disklayout.Request {
	sizes := rapid.SampledFrom([]int64{0, 1e8, 1e11, 240e9, 251e9, 6e11, 605e9, 1e12, 4e12, 1 << 52})
	var q disklayout.Request
	for i := range rapid.IntRange(0, 40).Draw(t, "disks") {
		q.Disks = append(q.Disks, disklayout.Disk{
			Name: "d" + string(rune('A'+i/26)) + string(rune('a'+i%26)), Size: sizes.Draw(t, "size"),
			Type:      rapid.SampledFrom([]string{"SCSI", "ATA", "NVMe"}).Draw(t, "type"),
			Removable: rapid.IntRange(0, 9).Draw(t, "removable") == 0, SolidState: rapid.Bool().Draw(t, "ssd"),
		})
	}
	if rapid.Bool().Draw(t, "with spares") {
		n := rapid.IntRange(-1, 12).Draw(t, "spares")
		q.Spares = &n
	}
	if rapid.Bool().Draw(t, "with width") {
		n := rapid.IntRange(0, 21).Draw(t, "width")
		q.Width = &n
	}
	if rapid.Bool().Draw(t, "with cache") {
		b := rapid.Bool().Draw(t, "cache")
		q.Cache = &b
	}
	q.Layout = rapid.SampledFrom(append([]string{"", "raidz"}, api.Layouts...)).Draw(t, "layout")
	if len(q.Disks) > 0 && rapid.Bool().Draw(t, "exclude") {
		q.Exclude = []string{strings.ToUpper(q.Disks[0].Name)}
	}
	return q
}

func TestPlanInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		q := requests(t)
		before, _ := json.Marshal(q)
		r, err := disklayout.Plan(q)
		if after, _ := json.Marshal(q); !bytes.Equal(before, after) {
			t.Fatal("planning changed the request")
		}
		again, err2 := disklayout.Plan(q)
		if !reflect.DeepEqual(r, again) || text(err) != text(err2) {
			t.Fatal("the same request gave different results")
		}
		if err == nil {
			checkPlan(t, q, r)
		}
	})
}

var parities = map[string]int{"": 0, "mirror": 0, "raidz": 1, "raidz2": 2, "raidz3": 3}

// checkPlan checks the invariants of every layout.
func checkPlan(t interface{ Fatalf(string, ...any) }, q disklayout.Request, r disklayout.Result) {
	given := map[string]disklayout.Disk{}
	for _, d := range q.Disks {
		given[d.Name] = d
	}
	used := map[string]bool{}
	use := func(ds []disklayout.Device) (sum int64) {
		for _, d := range ds {
			g, ok := given[d.Name]
			switch {
			case !ok || g.Size != d.Size || g.SolidState != d.SolidState:
				t.Fatalf("disk %q is not one of the machine's", d.Name)
			case used[d.Name]:
				t.Fatalf("disk %q is used twice", d.Name)
			case g.Removable:
				t.Fatalf("removable disk %q is used", d.Name)
			case len(q.Exclude) > 0 && strings.EqualFold(q.Exclude[0], d.Name):
				t.Fatalf("excluded disk %q is used", d.Name)
			}
			used[d.Name] = true
			sum += d.Size
		}
		return sum
	}
	var sum int64
	if len(r.VDevs) == 0 {
		t.Fatalf("a pool without disks")
	}
	for _, v := range r.VDevs {
		sum += use(v.Devices)
		parity, known := parities[v.Type]
		if !known || len(v.Devices) <= parity || v.Type == "mirror" && len(v.Devices) < 2 || v.Type == "" && len(v.Devices) != 1 {
			t.Fatalf("a %q of %d disks", v.Type, len(v.Devices))
		}
		if len(v.Devices) != len(r.VDevs[0].Devices) {
			t.Fatalf("groups of different widths")
		}
	}
	if r.Capacity <= 0 || r.Capacity > sum {
		t.Fatalf("capacity %d with disks totaling %d", r.Capacity, sum)
	}
	use(r.Spares)
	use(r.Logs)
	use(r.Cache)
	for n := range r.Unused {
		if used[n] {
			t.Fatalf("disk %q is both used and unused", n)
		}
		used[n] = true
	}
	if len(used) != len(q.Disks) {
		t.Fatalf("%d disks, %d accounted for", len(q.Disks), len(used))
	}
}

func FuzzPlan(f *testing.F) {
	for _, c := range cases(f)[:20] {
		b, _ := json.Marshal(c.Request)
		f.Add(b)
	}
	f.Add([]byte(`{"disks":[{"name":"a","size":4503599627370496},{"name":"a","size":-1}],"width":-5,"spares":99999}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		var q disklayout.Request
		if json.Unmarshal(b, &q) != nil {
			return
		}
		if r, err := disklayout.Plan(q); err == nil && len(q.Exclude) == 0 {
			checkPlan(t, q, r)
		}
	})
}
