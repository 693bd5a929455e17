package lab

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Stages records when a machine reached each boot stage, relative to power-on.
type Stages struct {
	name []string
	at   []time.Duration // at[i] is when the machine reached the stage name[i]
}

// Add records a stage.
func (s *Stages) Add(name string, at time.Duration) {
	s.name, s.at = append(s.name, name), append(s.at, at)
}

// consoleStages are the boot stages that can be recognized on a serial console.
var consoleStages = []struct {
	name string
	re   *regexp.Regexp
}{
	{"iPXE has started", regexp.MustCompile(`^iPXE initialising devices`)},
	{"iPXE has its address", regexp.MustCompile(`^Configuring .*ok$`)},
	{"boot script rendered", regexp.MustCompile(`script\.ipxe.*ok$`)},
	// iPXE wraps a URL that is wider than the screen, so the line may have only the end of the file's digest.
	{"kernel and initrd fetched", regexp.MustCompile(`(/file/.*|^[0-9a-f]+)\.\.\. .*ok$`)},
	{"muster-host started", regexp.MustCompile(`muster-host: userland`)},
	{"network up", regexp.MustCompile(`muster-host: network up`)},
	{"announced on the bus", regexp.MustCompile(`muster-host: announced`)},
	{"setup begins", regexp.MustCompile(`muster-host: setup 1/`)},
	{"pool is being built", regexp.MustCompile(`muster-host: setup .*building the pool`)},
	{"setup done, restarting", regexp.MustCompile(`muster-host: restarting`)},
	{"pool imported", regexp.MustCompile(`muster-host: pool imported`)},
	{"fetching the root file system", regexp.MustCompile(`muster-host: fetching the root`)},
	{"root file system fetched", regexp.MustCompile(`muster-host: unpacking the root`)},
	{"root file system entered", regexp.MustCompile(`muster-host: root file system .* is mounted`)},
}

// AddConsole records the stages found in lines, using the last match of each. The
// prefix is put before each stage's name, to distinguish the first boot from the second.
func (s *Stages) AddConsole(prefix string, lines []Line) {
	for _, stage := range consoleStages {
		at := time.Duration(-1)
		for _, l := range lines {
			if stage.re.MatchString(l.Text) {
				at = l.At
			}
		}
		if at >= 0 {
			s.Add(prefix+stage.name, at)
		}
	}
}

// inOrder returns the indexes of the stages, sorted by time.
func (s *Stages) inOrder() []int {
	order := make([]int, len(s.name))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(s.at[a], s.at[b]) })
	return order
}

// StageTable formats several machines' stages side by side, one row per stage, in
// seconds since power-on. A stage that only some machines have is placed before the
// stage that followed it on the first such machine.
func StageTable(heads []string, columns []*Stages) string {
	// Merge the stage names of all machines into one ordered list of rows.
	var rows []string
	for _, c := range columns {
		order := c.inOrder()
		for n, i := range order {
			if slices.Contains(rows, c.name[i]) {
				continue
			}
			at := len(rows)
			for _, later := range order[n:] {
				if k := slices.Index(rows, c.name[later]); k >= 0 {
					at = k
					break
				}
			}
			rows = slices.Insert(rows, at, c.name[i])
		}
	}

	var b strings.Builder
	for _, h := range heads {
		fmt.Fprintf(&b, "%11s", h)
	}
	b.WriteString("  seconds from power-on\n")
	for _, r := range rows {
		for _, c := range columns {
			cell := "-"
			if n := slices.Index(c.name, r); n >= 0 {
				cell = fmt.Sprintf("%.1f", c.at[n].Seconds())
			}
			fmt.Fprintf(&b, "%11s", cell)
		}
		b.WriteString("  " + r + "\n")
	}
	return b.String()
}
