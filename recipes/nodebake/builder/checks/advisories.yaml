# Known security advisories of components: component -> the release with the fix -> advisories.
# Every earlier release counts as affected. Each advisory is at https://github.com/advisories/ID, or among the security
# advisories of the component's repository. This list is maintained by hand, and does not replace a scanner.

reviewed: 2026-12-30  # the day on which the list was last compared with those sources

containerd:
  v2.3.7: [GHSA-vwhp-8p66-mq4f, GHSA-5p7c-hggf-c748, GHSA-8647-2jxj-p2rc, GHSA-hc94-p972-ch66]
  v2.3.9: [GHSA-f8w3-6xjc-xvf6, GHSA-mg9q-2m7w-vv47, GHSA-pg7v-24wh-2qrv]

runc:
  v1.5.3: [GHSA-g2c3-j8g3-7gpw]

traefik:  # 3.6 no longer gets fixes
  v3.6.25: [GHSA-fgjj-px3w-67xx, GHSA-62fc-8686-hfmq, GHSA-6765-c87h-8mrf]
  v3.7.11: [GHSA-5w68-77r2-r64c, GHSA-g55h-rg46-x9c5]
  v3.7.12: [GHSA-7ghq-v6jf-g56c, GHSA-rf44-j88r-hh8c]
  v3.7.13: [GHSA-f52w-8j3h-j724, GHSA-qqjf-53cj-pwvv, GHSA-v67p-phpq-fc8x, GHSA-w4v4-9rw7-5326]
