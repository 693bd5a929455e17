package images_test

import (
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestImageOfBootPolicyCannotBeRemoved(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, admin := t.Context(), s.At(StartTime, Ada)
		SetUpSite(t, s)
		Must[api.Image](t)(s.Images.SaveImage(ctx, StartTime, Ada, api.Image{Name: "rescue", Kind: api.LinuxImage, Digest: DigestNo(2)}))
		policy := SitePolicy()
		policy.RescueImage = &api.ImageRef{Name: "rescue"}
		Must[api.BootPolicy](t)(admin.SetBootPolicy(ctx, policy))
		for _, name := range []string{policy.EnrollmentImage.Name, policy.RescueImage.Name} {
			err := s.Images.DeleteImage(ctx, StartTime, Ada, name)
			WantCode(t, err, api.CodeConflict)
			WantErrorText(t, err, "is used by the boot policy")
			Must[api.Image](t)(admin.Image(ctx, name))
		}

		Must[api.BootPolicy](t)(admin.SetBootPolicy(ctx, SitePolicy()))
		if err := s.Images.DeleteImage(ctx, StartTime, Ada, "rescue"); err != nil {
			t.Errorf("removing an image that the policy no longer uses: %v", err)
		}
	})
}
