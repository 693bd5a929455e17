package scenario

import (
	"context"
	"slices"
)

// Shrink removes steps from a failing scenario for as long as it still fails in the
// same way, using at most maxRuns extra runs. It returns the smallest such scenario and
// its result.
func Shrink(ctx context.Context, s Scenario, tries int) (Scenario, Result, error) {
	smallest, err := Run(ctx, s)
	if err != nil || len(smallest.Wrong) == 0 {
		return s, smallest, err
	}
	for size := (len(s.Steps) + 1) / 2; size > 0; size /= 2 {
		for from := 0; from < len(s.Steps) && tries > 0 && ctx.Err() == nil; {
			less := s
			less.Steps = slices.Concat(s.Steps[:from], s.Steps[min(from+size, len(s.Steps)):])
			tries--
			r, err := Run(ctx, less)
			if err != nil {
				return s, smallest, err
			}
			if r.kind != smallest.kind || ctx.Err() != nil {
				from += size
				continue
			}
			s, smallest = less, r
		}
	}
	return s, smallest, nil
}
