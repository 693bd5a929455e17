package setup

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

func TestParseLine(t *testing.T) {
	for _, c := range []struct {
		line string
		want Progress
		ok   bool
	}{
		{"muster-host: " + StepLine(1, 11, "clock", "setting the clock"), Progress{7, "clock", 0, "setting the clock"}, true},
		{StepLine(8, 11, "build", "building the pool") + "\r", Progress{7, "build", 63, "building the pool"}, true},
		{"setup 3/4 b-2: a: b", Progress{7, "b-2", 50, "a: b"}, true},
		{"setup 12/11 x: y", Progress{7, "", 40, "setup 12/11 x: y"}, true},
		{"setup 0/0 x: y", Progress{7, "", 40, "setup 0/0 x: y"}, true},
		{"zpool: warning", Progress{7, "", 40, "zpool: warning"}, true},
		{strings.Repeat("ä", 400), Progress{7, "", 40, strings.Repeat("ä", 256)}, true},
		{"  ", Progress{}, false},
		{Sentinel(7, Proof([]byte("k"), "u", 7)), Progress{}, false},
	} {
		if got, ok := ParseLine(7, 40, c.line); got != c.want || ok != c.ok {
			t.Errorf("%.60q: %+v %v", c.line, got, ok)
		}
	}
}

// TestStepLines compares parseStepLine with an equivalent regular expression.
func TestStepLines(t *testing.T) {
	lines := regexp.MustCompile(`^(?:muster-host: )?setup ([0-9]{1,3})/([0-9]{1,3}) ([a-z][a-z0-9-]{0,31}): (.*)$`)
	others := []string{"", "muster-host: ", "setup ", "1", "12", "999", "0", "+1", "1000", "/", " ", "a", "z-9", strings.Repeat("b", 31), strings.Repeat("b", 32), strings.Repeat("b", 33), "-", "A", ":", ": ", "\n", "ü", "\xff"}
	count := func(digits string) int {
		n, _ := strconv.Atoi(digits)
		return n
	}
	check := func(line string) {
		step, of, name, text, is := parseStepLine(line)
		want := lines.FindStringSubmatch(line)
		if is != (want != nil) {
			t.Errorf("%q: %t", line, is)
		} else if is && fmt.Sprint(step, of, name, text) != fmt.Sprint(count(want[1]), count(want[2]), want[3], want[4]) {
			t.Errorf("%q: %d of %d, %q, %q", line, step, of, name, text)
		}
	}
	line := []string{"muster-host: ", "setup ", "1", "/", "2", " ", "a", ": ", "x"}
	for i := range line {
		for _, other := range others {
			with := slices.Clone(line)
			with[i] = other
			check(strings.Join(with, ""))
			with[i] = line[i] + other
			check(strings.Join(with, ""))
			check(strings.Join(with[1:], ""))
		}
	}
}

func FuzzParseProgress(f *testing.F) {
	f.Add([]byte(`{"attempt":1,"step":"build","percent":40,"text":"x"}`))
	f.Add([]byte(`{"attempt":1,"percent":-4,"text":"x"}`))
	f.Add([]byte(`{"attempt":1,"step":"B!","percent":400}`))
	f.Add([]byte(`[]`))
	f.Fuzz(func(t *testing.T, body []byte) {
		p, err := ParseProgress(body)
		if err != nil {
			return
		}
		if p.Percent < 0 || p.Percent > 100 || p.Step != "" && !isStepName(p.Step) || p.Step == "" && p.Text == "" {
			t.Fatalf("accepted %+v", p)
		}
		b, _ := json.Marshal(p)
		if q, err := ParseProgress(b); len(b) <= maxProgress && (err != nil || q != p) {
			t.Fatalf("%+v becomes %+v, %v", p, q, err)
		}
	})
}
