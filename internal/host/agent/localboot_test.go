package agent

import (
	"slices"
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

func TestTrialFallsBackOnce(t *testing.T) {
	const none, begin, back = TrialNone, TrialBegin, TrialFallBack
	for _, c := range []struct {
		good, boots string // each boot is an image and a boot ID
		want        []TrialStep
	}{
		{"", "b1 b2", []TrialStep{none, none}},
		{"a", "a1 a2", []TrialStep{none, none}},
		{"a", "b1 b2 b3 b4", []TrialStep{begin, back, none, none}},
		{"a", "b1 b1 b2", []TrialStep{begin, begin, back}},
		{"a", "b1 c2 c3", []TrialStep{begin, begin, back}},
		{"a", "b1 a2 b3", []TrialStep{begin, none, begin}},
	} {
		var trial Trial
		var got []TrialStep
		for boot := range strings.FieldsSeq(c.boots) {
			var step TrialStep
			trial, step = trial.Next(c.good, boot[:1], boot[1:])
			got = append(got, step)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("good image %q, boots %s: %v, want %v", c.good, c.boots, got, c.want)
		}
	}
}
