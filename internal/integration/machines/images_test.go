package machines_test

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestImageOfBootPolicyCannotBeRemoved(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, admin := t.Context(), s.At(StartTime, Ada)
		SetUpSite(t, s)
		Must[api.Image](t)(s.Images.SaveImage(ctx, StartTime, Ada, api.Image{Name: "rescue", Kind: api.LinuxImage, Digest: DigestNo(2)}, false))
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

func TestImageNameInUse(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, admin := t.Context(), s.At(StartTime, Ada)
		SetUpSite(t, s)
		save := func(kind api.ImageKind, digits string, replace bool) error {
			i := api.Image{Name: "web", Kind: kind, Digest: "sha256:" + strings.Repeat(digits, 32)}
			return ErrorOf(s.Images.SaveImage(ctx, StartTime, Ada, i, replace))
		}
		want := func(ref, digits string, replaced bool) {
			t.Helper()
			if i := Must[api.Image](t)(admin.Image(ctx, ref)); !strings.HasSuffix(i.Digest, digits) || i.Replaced != replaced {
				t.Errorf("image %s is %+v, want the digits %s, replaced: %t", ref, i, digits, replaced)
			}
		}
		const first = "a1a1a1a1a1a1a1a1"
		if err := errors.Join(save(api.LinuxImage, "a1", false), save(api.LinuxImage, "a1", false)); err != nil {
			t.Fatal(err)
		}
		WantErrorText(t, save(api.LinuxImage, "b2", false), "the name belongs to image "+first)
		WantErrorText(t, save(api.CloudImage, "b2", true), "the name belongs to a linux image")
		want("web", "a1", false)

		if err := save(api.LinuxImage, "b2", true); err != nil {
			t.Fatal(err)
		}
		WantCode(t, save(api.LinuxImage, "a1", false), api.CodeConflict)
		want("web", "b2", false)
		want(first, "a1", true)
		want("sha256:"+first[:12], "a1", true)
		want("web@"+first[:12], "a1", true)
		want("web@sha256:"+strings.Repeat("b2", 32), "b2", false)
		for _, ref := range []string{"other@" + first, "web@" + first[:11], "web@" + strings.Repeat("c3", 8), "web@web"} {
			WantCode(t, ErrorOf(admin.Image(ctx, ref)), api.CodeNotFound)
		}
		listed := Must[api.Page[api.Image]](t)(admin.Images(ctx, api.ImageFilter{Search: "web"})).Items
		if len(listed) != 2 || !listed[0].Replaced || listed[1].Replaced {
			t.Errorf("listed: %+v", listed)
		}

		policy := SitePolicy()
		policy.RescueImage = &api.ImageRef{Name: first}
		Must[api.BootPolicy](t)(admin.SetBootPolicy(ctx, policy))
		WantErrorText(t, s.Images.DeleteImage(ctx, StartTime, Ada, first), "is used by the boot policy")
		Must[api.BootPolicy](t)(admin.SetBootPolicy(ctx, SitePolicy()))
		if err := s.Images.DeleteImage(ctx, StartTime, Ada, first); err != nil {
			t.Fatal(err)
		}
		WantCode(t, ErrorOf(admin.Image(ctx, first)), api.CodeNotFound)
		want("web", "b2", false)
	})
}
