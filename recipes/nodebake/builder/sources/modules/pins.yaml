# Expected SHA-256 of the files that are built from Go modules: toolchain -> architecture -> component -> file.
#
# The same toolchain builds the same bytes in every directory, for every user and at any time. If a digest differs, the
# build fails. If a toolchain is missing here, manifests call its files "not pinned".
#
# Static C programs contain parts of the C library. Their toolchain therefore names the compiler and the C libraries.
# The digests of these parts are in brackets.
#
# `python -m tests.tools.bump COMPONENT VERSION` writes this file.

go1.26.8:
  amd64:
    cni-plugins v1.9.1:
      bandwidth: 51314a599423defc80f3e56201c3c5ef56b13adb4ac389b62f521d2e952a864e
      bridge: 044ff0a0a898038de05f55bfe6b1769158e15d53a314579b4c066e576f0abc41
      dhcp: 5e72a56a07b70baff7a589e0365285cb379c2b2cfa7cce4a39672971d9731d91
      dummy: 8dbf3e250b4015d6e6d4871af82ddcba5746eefd1ed12da2cda0b960d203c474
      firewall: d60b8e6030ecb390c18aa813f5ce8e36614f97a58fe2444c0e48621a402663eb
      host-device: 99d33f30957aff281748ca7a8ab7724b461bac07585d4aa82e8880a2dee7db64
      host-local: c70cb8e62f966378bdacc7ddb07a6c07a176a118db3d13f0ceab845c16a73f55
      ipvlan: 2f3990a4494455ed15a173b49f6694709cd7e729e51c4d29aedf061c7477144f
      loopback: 35d1b44eba02abd276e0ddb4feeb1af3ab7456ec7be0621f99d49b1e4aeb648f
      macvlan: 9251607fdd074c5961b967007d377e088723f2682b9a2d37e120169670ec3cc1
      portmap: ea6f07b934526db32890ab9252d129883f61536b9fa2d8c9417483aa41d74c15
      ptp: 4773714e875d57d21bacbb74081b7cf7c11ff0607f7b3dc84294bc5fbdc3d654
      sbr: 10bddbb95d9e84355224d3d763a369f7f4d1b1a3010364604b27a593ead5ace2
      static: 7bb4fd3e86c8c1654be0036c3128865114e8e48f8db23da74dc6b5c7bc412216
      tap: b7f843919623b134807fb743ecd546ba8a3255eba0abe03db8de8aebb17457ce
      tuning: 0c5cb52a846227bc3b29fdc336aef566b155ac6a9461286cd20aff93e45c6b1c
      vlan: 9e1e0c0c7a47adbee88a24b4a2e49fd7342ddd2094e6eb089b3035f3e8e73f5f
      vrf: d6a12bbfea5fcc0facef00ab0dfea913c21d184e012d895217d32a382f0ead35
    containerd v2.3.9:
      containerd: e44c7ac148110a9446f26bfdca1a8ef09d1537e9463ca679e301e3b3973bb008
      containerd-shim-runc-v2: cd5ccabf8ee57afb5b3999855e39bd34b643565fa838a1f81dc79e81822b2580
      ctr: 77f26f862a3e10369607c9c761631a8d847c185e86ee734120b9dc08a18e6974
    coredns v1.14.7:
      coredns: d3e9723504ac289778dfa981415ecd29cb47f4bf71d54b2f88da80133f5a7ad5
    cri-tools v1.36.0:
      crictl: b9c7a2d1cac158654b43e9a9f02c4c8bf49a82cedd734a154b9066e62915c6e4
    etcd v3.7.5:
      etcd: 740939f333fb99c7a3107bb45b94de628ac3aac2a46d444a795195fcf4ecd747
      etcdctl: 52ac27a7d9898a4d20011ec23daa7f896d97924e950acc641a26be39b99bd7ea
      etcdutl: 4735f7871e88f2e24af1f4b4127c1b1e67b0fcac08d0f367875ae529f6568921
    helm v4.3.3:
      helm: d520e656bcfb6c359afe63b6871b3517dd9b6dcf32a23e814158abf24fbb0af9
    kube-network-policies v0.8.0:
      netpol: 7f1b4696dad3d0ce7884606936f5297b66934c0e6c4f0a0216c7fd23d6cbb57c
    kubernetes v1.37.3:
      kube-apiserver: 36a70cf783245f2095cfbf136b0b4ae86659772e34d5bcc4a270599bc61bd0ce
      kube-controller-manager: d72fce14da1d8dc15aabb91a42ad3e7e5132e529d7aa628ce3df46c2a51463bc
      kube-proxy: 9090b224ea82cc60f733d1e42a1147a81a419b31bf7c0e1d2192ed20d2247741
      kube-scheduler: 51fcad3fa141704e734771faaa271b563a1f739c5bf60f07506e9640b73b3aef
      kubectl: 20a0a871d5a01a50ccc082d5d72ef42c210cb7ef3e8c3e303ab89cb26dffc06c
      kubelet: b996ddb768f21cfbc334c936d09f1e16e409ea76aa2370c0edec98aebf6ee835
    local-path-provisioner v0.0.37:
      local-path-provisioner: 7a289e1ba3149067d28bc849a6e24976bea217d3fa93487f5a73a8f77ddab6a2
    metallb v0.16.2:
      metallb-controller: 920dbf01153fc3d0de911bf31bf6f08af86977c67e9bd573d987c73881896c33
      metallb-speaker: 16a32b529f55b8e93743bf0be42fd26c7df19b1201c727f08e222707b4418bfe
    metrics-server v0.8.1:
      metrics-server: 901228d1522a9f62e40d0663de2d83cb78f6034407e5d2c3766b771f580d207f
    traefik v3.6.25:
      traefik: 5b9d5e76be58f855c612d1491fa326dee5385148ca5a00547259eaf665da9dc7
  arm64:
    cni-plugins v1.9.1:
      bandwidth: 3e9ab6e2cba9fadf0132f51bdc8f1429068b72e9a669c1a20babd3a2237ac4ee
      bridge: 47551b675179cc0575b121ac3eb94f7cd40a7293c67c214f1f8a3b3155e2d3d2
      dhcp: 287f15252d2fb30231e91d2985b38c4c29cd63f483045db6f42ea10b693ee827
      dummy: 4bf207b436cdcc54a5b5676c50e08fd2f91555facee76026b3fba8c0332f65f6
      firewall: 6e5c7aa354392c43a003ebade090d993c06f98b054dcb46d7ca16fddd35b99c0
      host-device: 361971153a403961d45252940e2e00186293aeee7f75d3986f3e7aea550d5c3f
      host-local: 1eed4bd05ebafacdefd7c491bdae50cab2543300c3ef3b7fa3772dd0a4be36f2
      ipvlan: c7e2d1027c352693488558fd65a161ca6562d0bc5c46644701095dfd0af5d047
      loopback: a2784aaf2dd0a6eff7b491bb88e6de8c21a9859f19f40d726ae36a7da20ac5be
      macvlan: 3f773363fc951dcccd3a0da20bae897c65ba9c8062c7fe7ba7b5845a20dcec43
      portmap: 27fb001b5b350cf47b5c3670b3ba3eb25379dfe701753c490d562cc57fa2ee7d
      ptp: 5481d0aa768f96d4cfaf9a06d121f60d82fb8b2c9202f2e152878882ccca0bf3
      sbr: 4a8665c8e2e5b917cae316372cd230aa24a699aba2477a271d2522908393b9e0
      static: 94cf3d41969c70a08ebcd55e7fb271992afceba7c66e271c55de3c70933ed48a
      tap: 73fd015309508734bffa0d98748bab8e0ab495930dad3d0152388b5946165602
      tuning: d61a5e7c35392e34442ef41ee25f5924ed3dc3d65fdf2f93faee3dac625d86d5
      vlan: 93311e7ab58003341be739ce37baf01d07692c1110a42c8514b16cb23adec524
      vrf: 287d74b9d5f9c76000613d09f7363ac61299698e0c6d3ef2f81e902cc7371cbe
    containerd v2.3.9:
      containerd: 1b0584d6206cc2aeaf524b59f9debc936ead77e831f55d3d053dd37e81ebe353
      containerd-shim-runc-v2: 22355923501b212ace1f8b400bfcb89e27561e29d61ec8ba05c55b1da5efbd00
      ctr: cf92722e312daee6f5b74163896913320e02eb49a6eb1fc8d01240868cdfcd98
    coredns v1.14.7:
      coredns: c250356824ebde534adfbcb8da6c3a211d98007a5bada269bdb4b0319f823969
    cri-tools v1.36.0:
      crictl: 3b5208762dbaa2ccbaa7abfede9ff552e0dc9fdda57b2fbe63b81f481e9f3e0c
    etcd v3.7.5:
      etcd: ba0185abc3c73dd1c44d15fa1bbcfed91e4541ea33b2e28ab8ebb5b198683ab6
      etcdctl: b02f48eac51982160ebe00dd36486f587bdd7c7f336226cf2c027f3a4fba590c
      etcdutl: 92642d13f851a739c418af6a44ec16a0c7639391fcb52f67b003354df0ca6065
    flannel v0.28.10:
      flanneld: a58c732a375dd8a713a94cf5460bd37c58785c8de1141f225229d45012ab8718
    helm v4.3.3:
      helm: e7208ebfc28d34f47e9f54806805d8c24e21b1683b71dabb249b5a5afa8a5c79
    kube-network-policies v0.8.0:
      netpol: 42195fccde0b257e213bbce22c525bf0db713560cc1307332def17fd09677971
    kubernetes v1.37.3:
      kube-apiserver: 741b108813ee0725f576e9c588ba13fdb4a78882701fb6e21a27ec3dd896dbe0
      kube-controller-manager: e6a8d7f96a4678480adb02e3532d9456846e45487a7bc6454612fd50b4009543
      kube-proxy: a1815b2b794a95a144c1fa030b32ba790b2a5515adc20f2400eb4159a9a4d0a7
      kube-scheduler: c975835a48f9caa59dcf72eca5680c7e9b64cd0ff86317a80e7c39ebc6e78b39
      kubectl: e1aa1d0e1d6f0ec3afe364e747141226779cb03662f7b7d2b121a191abb81091
      kubelet: 52f6bada31b4f0a75565e535684be1bb1dfcfdc45db5335ce874c580be28fae4
    local-path-provisioner v0.0.37:
      local-path-provisioner: 9c1948cc3aef712ecbb29a82819877c1ae839d84471474b27ede0cbc29901637
    metallb v0.16.2:
      metallb-controller: 23d8e7d741e58ad6b655e3ece4ce022a0fe22b845df083c63ddb748c81b3d31b
      metallb-speaker: 913db15ab1f1a4bc81b73e0c082f176101bf4c4febb114648ac1387b85f0d411
    metrics-server v0.8.1:
      metrics-server: 858805016111b3fa4051d7df7e79d4f9d8016b047a5fd88cb573963655229cfa
    traefik v3.6.25:
      traefik: ecd42d5629d2d1afe900ba73e9bbefbcb7e5ba78ff0cc664be2937ffe26d6d9e

go1.26.8 gcc 12.2.0 (446c61908e38) libseccomp 2.6.0 (460072d4da83):
  arm64:
    runc v1.5.4:
      runc: 0fbf1ce2fb68b022ce43b9eb75eaa32fbdb87264a15c2d60127e8e4b5bcd0f7d

go1.27.3:
  amd64:
    cni-plugins v1.9.1:
      bandwidth: 4b075d444778a2c6c1a2c70d5190bbfe3121191e543fab70f76f5ca4597814e4
      bridge: 4d255f317fa4fc1e657a26e9a7ab41f11900d3723af2b14f94583cdb9b204668
      dhcp: defca984c040db44204a04d9df74f2c6123238dbf34809954c0425bb722de3d3
      dummy: 29464e7b000379558cc1485edbefef57424f1a94c29ed782e49d0b5f67498ba2
      firewall: 78f0ffb97dbed6a364363968a7776ef492e7c312a574e2a606db0c1300675e97
      host-device: 204d3d3f69e20b85dd84fee826e2479067c44e044add4854aa82e5d59e08c1e2
      host-local: 16d0010e713ff11847b51e137200894c860cb9a97e423a3defa7b6c6dc2c422a
      ipvlan: 449a3ef0ee3f082daaf41c60d07de8028217753635bcf6d65b3790c29114c706
      loopback: 7de944289a9b8f9a798f54a6828f8ed6d656a2d4575a5b3fd407f3a2b2d8f68d
      macvlan: d3526b89c1d54b3fe40daa3c07525e12e4f55a3fefe24ab08a049338de50f9e5
      portmap: bfa3ce228bff1e7c4f958250ab9ea3763ffe611d9ace43a7001d7d2be5856307
      ptp: abf9b9048e0143e2f7e705bed6c5104f5c10130efcc179ab346f3bc2c62473db
      sbr: 754a01e796cdcd30f41be7d0867af95a33ee859a9775d0bacee706d31b63dc6e
      static: 5e53c0648e54f3e064e701331ed0c653adcb8cebd04c5726fcc147ac48c29d55
      tap: 502c70c4e169c5dfba0f7d5e4d03d3f8bcb18a6223095538a32ae5df59b6fbb9
      tuning: 67e76dd73f1ca2f375febb8f48a84ea7d748cb3bfecb309f7692595e4476e9ab
      vlan: 6c8bdaab05185d3381abf7b0c0bec54bf38a978620eaec3b9d917573e3e904ab
      vrf: 5f5247873416b9af256eb18f631876fbaafd74571efe1d8875671525385b44cc

go1.26.8 gcc 12.2.0 (929fdbf5370c) libseccomp 2.6.0 (024c01f4d9ce):
  amd64:
    runc v1.5.4:
      runc: 9151e45c84deb7e824aad760adc4cd112850331b05fb19231adf43830e4821d6

go1.26.8 gcc 12.2.0 (9dea8d35b853) libseccomp 2.6.0 (024c01f4d9ce):
  amd64:
    runc v1.5.4:
      runc: 2f2c704084197b57fc61f4ba07d11a73ff11e427b1d094841f7f3b9142845cec

go1.26.8 gcc 12.2.0 (9dea8d35b853):
  amd64:
    flannel v0.28.10:
      flanneld: 42b567125b2241bc6ffb1172d532e8067cdf8cd861abbb725d662917f3bd4c0e
