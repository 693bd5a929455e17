package control

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// How much a host may say of its machine: several times what one has.
const (
	maxFacts   = 64
	maxProfile = 256 << 10 // with a pool of a thousand disks
	maxWay     = 2048      // of the names that lead to a text in it
)

// checkProfile bounds what a host says of its machine, which is kept, shown, and
// filled into templates.
func checkProfile(p api.Profile) error {
	if len(p.Facts) > maxFacts {
		return api.Invalid("facts", "a host says at most %d facts", maxFacts)
	}
	for _, name := range slices.Sorted(maps.Keys(p.Facts)) {
		if len(name) == 0 || len(name) > 64 || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789_") != "" {
			return api.Invalid("facts", "the fact %.64q is not named with at most 64 of a to z, 0 to 9 and _", name)
		}
		if err := checkSaid("facts."+name, p.Facts[name]); err != nil {
			return err
		}
	}
	if len(p.Profile) == 0 {
		return nil
	}
	if len(p.Profile) > maxProfile {
		return api.Invalid("profile", "is longer than %d bytes", maxProfile)
	}
	var is inventory.Profile
	var said any
	if err := errors.Join(json.Unmarshal(p.Profile, &is), json.Unmarshal(p.Profile, &said)); err != nil {
		return api.Invalid("profile", "is not the JSON of a profile: %v", err)
	}
	return checkSaid("profile", said)
}

// checkSaid bounds every text of a document, also of what a newer host says in it.
// Which characters there are in it is no reason not to know the rest.
func checkSaid(field string, v any) error {
	if len(field) > maxWay { // every level's is held at once
		root, _, _ := strings.Cut(field, ".")
		return api.Invalid(root, "is nested too deeply: the names that lead to a text are longer than %d bytes", maxWay)
	}
	switch v := v.(type) {
	case string:
		if len(v) > maxText {
			return api.Invalid(field, "holds a text of more than %d bytes", maxText)
		}
	case []any:
		for i, e := range v {
			if err := checkSaid(fmt.Sprintf("%s[%d]", field, i), e); err != nil {
				return err
			}
		}
	case map[string]any:
		for _, name := range slices.Sorted(maps.Keys(v)) {
			if err := checkText(field, name); err != nil { // which the next refusals name
				return err
			}
			if err := checkSaid(field+"."+name, v[name]); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkGeneration bounds the generation that a host says it holds or has applied:
// the next one that its node is told is beyond it, and must be one, too.
func checkGeneration(field string, generation int64) error {
	if generation < 0 || generation > api.MaxGeneration {
		return api.Invalid(field, "a generation is from 0 to %d", api.MaxGeneration)
	}
	return nil
}
