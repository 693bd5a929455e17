package agent

import (
	"strings"
	"testing"
)

func TestLocalArgsHaveNoSecrets(t *testing.T) {
	sum := strings.Repeat("a", 64)
	line := strings.Join(LocalArgs("kernel initrd=initrd quiet muster.mac=52:54:00:00:00:01 muster.ip=10.0.0.2/24 muster.bus=u:secret:10.0.0.1:5672 "+
		"muster.mode=node muster.time=5 muster.once=http://b/once/secret muster.root=http://b/file/"+sum+" muster.kernel_sum="+sum+" muster.initrd_sum="+sum), " ")
	a, err := ParseArgs(line)
	if err != nil || !a.Local || !a.Time.IsZero() || a.KernelSum != sum || strings.Contains(line, "secret") || !strings.HasPrefix(line, "quiet ") {
		t.Errorf("%s: %+v, %v", line, a, err)
	}
}

func TestImageHasOneTrial(t *testing.T) {
	for _, c := range []struct {
		good string
		last Trial
		want bool
	}{
		{"", Trial{}, false},
		{"new", Trial{}, false},
		{"old", Trial{}, true},
		{"old", Trial{"new", "this boot"}, true},
		{"old", Trial{"new", "an earlier boot"}, false},
		{"old", Trial{"another", "an earlier boot"}, true},
	} {
		if got := (Trial{"new", "this boot"}).IsDue(c.good, c.last); got != c.want {
			t.Errorf("good image %q, last trial %v: got %t", c.good, c.last, got)
		}
	}
}
