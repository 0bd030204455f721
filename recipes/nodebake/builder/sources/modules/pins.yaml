# Expected SHA-256 of the files that are built from Go modules: toolchain -> architecture -> component -> file.
#
# The same toolchain builds the same bytes in every directory, for every user and at any time. If a digest differs, the
# build fails. If a toolchain is missing here, manifests call its files "not pinned".
#
# Static C programs contain parts of the C library. Their toolchain therefore names the compiler and the C libraries.
# The digests of these parts are in brackets.
#
# `python -m tests.tools.bump COMPONENT VERSION` writes this file.

go1.27.5:
  amd64:
    cni-plugins v1.9.1:
      bandwidth: e4ca9517b2985e52cd62f5420ae091a9c3ceec2eb8031ed3ebe1c9cf037daf8d
      bridge: bf7a14e11e2404b12cc8b891690444fdae028596112bbf4de6b24c77349684cf
      dhcp: d1cb08a0d88b880b3124812273825e76d0d79bce5bd164cdfbb32c8c0ba4909f
      dummy: 6d4a170ab2785f76abf8b8b24593cf6d8104fc2b56b4ee80ad120d0ff1543328
      firewall: d04e8ea78ff491bbf9c72e35ba7eee63adc76f1ecbde64863c79d0c0dafd918a
      host-device: d23e64eadd8687eb8e5556a000294e08c9d671d9a2b9a228d68df1f4b555eeee
      host-local: d6968cc6786717149ba9a9106b7b1d13dcc4ed611ced81e5259fac72e101ed2a
      ipvlan: a78f84a8f31e313aa8d249722a08b6590884269494df1ae7a5b03aae9d5ccc42
      loopback: eea0ab41a5a9caaf5909bdd1f465d9f2bfb09f7b21a85847cfa3d08f2a68e229
      macvlan: 11fe615f645dcbd4e1d772ae650db76d44978ae58326861a3b1283f3216cc670
      portmap: 34c5f199f59ffb9609c5a37c7f24ce95b72a6678557196dacacd3e2c45a24bd2
      ptp: 8f4317fcb18e83d24472b55ba2d5a275324bda96c2cdd829c043cf092131f2fe
      sbr: 6de5497608807c0c22b1ded158ffc0d2725b7523bbfb590270c66585e9e8d649
      static: 87a78d11a5035177d6b61f4fd23fe6c372315ed7dca66383d4596953e791dcc8
      tap: 7c4dcc19111827f72d8c771af63a4c38b7f72e42faede00465fb373915b0dc65
      tuning: b7964fa3b9443b641b244766457425489458599b660f8457a2c98bec4cf79d71
      vlan: 68a2ab517986f4be5a821f88e0d84c1b7664620331e88dfb91effe3d3aa3ced2
      vrf: 5043eb113132c357e598e8a80eaddee6373193c80a6fb62519dd680ae57f0d12
    containerd v2.3.9:
      containerd: 793f7609267d4d1774adf1434806a3d17dd4e03b217f73a12c03af6978a83dfe
      containerd-shim-runc-v2: fe73d6140c30366757c43958d90f45fa7c9d7041378172d69746c0743df26a5f
      ctr: 9e989f2d87cb3e9545dfe09860142e254e0c3251092dffc98724f72b49196fa8
    coredns v1.14.7:
      coredns: 7140ec4fa4de1142a68df96bec1dd4759f96bca6b467e37d3f2d93eb6e8b4b26
    cri-tools v1.36.0:
      crictl: f16910e11e5698e583e7e049f1d510a18f4eb8496205ed60dd82a1252455f378
    etcd v3.7.5:
      etcd: 6dce95be151ff657b249ff5596a531d9f434dbe1577dfe365e6a972523368ccf
      etcdctl: 776a5066b8c320605abbd6e3d100863e42ee5f1a9a6e002980d4be63dd74aedd
      etcdutl: 1baa830deb9bcbd33e7346eb0f7690c3613b243d45fb809124ed67a37728aa06
    helm v4.3.3:
      helm: 99dc9ba657313cff685ec74d11b0f67276934c1f9b9ea4d5c97ab2d0410527ee
    kube-network-policies v0.8.0:
      netpol: c1a06958452c9198ee0add4fb100972612676a70cb047262b0627795db6b8f3c
    kubernetes v1.37.3:
      kube-apiserver: 98bd11ff08af67fc63c7f7023d660f1943a519a3e8ff8e9da7018c8355ee655a
      kube-controller-manager: 1e9b77aedcba7281faeff29b96591614c4d7903bf8da9072bb9651b689d85393
      kube-proxy: c197d3af946f30ab2850633b074788eac912f5be311c6c22914fe4bf5b71a068
      kube-scheduler: b8fea5651853f695c11c0886554371575f76095e9d2046c99fbdf66ca9e4af47
      kubectl: 9f9bde53d5dab400879272ce8a1cf50ec0d95204c413d7746263c873e3539c10
      kubelet: 7ae803234262da58adec0fa4744baa6706b28914e2df8387b3bb4659fdd189b9
    local-path-provisioner v0.0.37:
      local-path-provisioner: 1d6d5fa01237885ecaf213ea3c7c72aff729c7857493a8300f235e64cd8f0bf9
    metallb v0.16.2:
      metallb-controller: 980a3d40caaf93b3693cf1802e7dad98949e4e340a12f154c720b04abba31573
      metallb-speaker: b65456a0077710dcd1be58d1db16d7134abf831514faa802b53dd847c2d6f2ae
    metrics-server v0.8.1:
      metrics-server: 33eaae88bd518084b569e119a292a9d2063af12d8981b98601cdf68557caa714
    traefik v3.6.25:
      traefik: d4f2d6e4020fbe230f6ef274349da35d220dc28bddc2d357b0cabd38090c8c68
  arm64:
    cni-plugins v1.9.1:
      bandwidth: a4076017ddae802c5f7555b45b09a0a9893297a7c5d64afc371115af9c58f9d7
      bridge: 20198cdf2dabde7af39d97999324d2a80e4d10d52bcb04216e47fb94643b9922
      dhcp: 5052a91934f340c4c6f10b205b043bb39811c2ca27ce47d81bba418627d63438
      dummy: 11b2163d495907827525850c980a5fc29922b1c7e105b5d80729f1aab8047104
      firewall: eb43adb936e5a3d1b64e0139ac4ee486e07e99423a0672ccc1c16a665800329b
      host-device: a01704e84c5264ca56f00f3a643c4a418015a843469fa5ce95054c626fbfa923
      host-local: adecead7ca411499c9e549e4a5f1b82c39cd860d5a75003d1e7d01434cbdd9f5
      ipvlan: 6bb0ef2710428be83ec758b42f958b56468885f719de64003514bc9697bafa3f
      loopback: 240dc191275c8ac2936848288335eea2311479c4c9e8bf2fbc7c4ee50b02dd2f
      macvlan: 0aa4fe887f394652c185b5728ec8a08d04c2b0d48ce45e2ac9c5bca48099389b
      portmap: f0db42c57580d54b99f030e5cf2df2210ecf96058c96d426b906c24372b5b5ed
      ptp: 3713fed5c7ec38c8d7a28ade20ea171bf411fbc46d4cac8fdf39c44e4bc2eb67
      sbr: a0e708b1785d4dab3cae5939c33ca5a37da403495ddf9a0fa602b716bb069851
      static: 07b31f9855d052bb1bc832becb5bb3cb936ae78a1f6dea234a62451d2db87897
      tap: 167c926e22594518b124f45a6eb4caacb3262ab136a97f9b8576eac470483447
      tuning: 579cb8c857e6fd4b2ce58f64a9625362c86e2eba477842478691b60fa7606d45
      vlan: 8ddaa9061b34cb1738f470b7de89f490382e705a99de8db253b6af6e9904df8f
      vrf: 475a5c34ff4353f500ee70225644560520b707600013b300e49a8e223a4479f7
    containerd v2.3.9:
      containerd: 7cfaed3831915e6ea914e06c8878dc3fec5d55e1544a4df8b2fdd84222857a35
      containerd-shim-runc-v2: 80c29694de62b3a3ec9e835e19c0ac0e39964badfa89754842bbd75a1814821a
      ctr: 9d73f8373485e834f35fb3c2adc56929c743f630484524e1e11bc02de46c4911
    coredns v1.14.7:
      coredns: b3e520dd37703c27c3e80d57cefd3a9a97151d6557ea8c33bab084a9e8f5486b
    cri-tools v1.36.0:
      crictl: 6b9e8a7fbed91129fe0653f84e921c1a1b1a0876d020009f82817e1adb661c1c
    etcd v3.7.5:
      etcd: 764ea426cc0a9a812e3344dc896b2f672b82ce93711dc750661267942ca87f49
      etcdctl: 9bc1b4af670554680ef6e54d631f355f2e483cf8967ec2d7ea1da75f86a19a1a
      etcdutl: 8e4109330140f1354a10983e32099bd26927a6672e402dd55c9ab15ec28c1dfa
    flannel v0.28.10:
      flanneld: 40eb101e5268cf33b4f4c04f6f29571c9dc931f6ac27e99158953e5e1682a196
    helm v4.3.3:
      helm: 4e48b1ca64620843805f19d14e05a5316092af8a2f10bdb420ddfd7c1e5783e0
    kube-network-policies v0.8.0:
      netpol: ee6db5276c65225825d9192321043bf59f581be6a0da280ee701c2f775fb5510
    kubernetes v1.37.3:
      kube-apiserver: 978148ffcc7e9f820cb2efefb230750532843e29ea1f01f97a8228db22574875
      kube-controller-manager: 5cac90fdeb75afb5c4183f3cc491a67411852f113be18f2baf8ccf364ce001c3
      kube-proxy: 32fb09fb6a35581e61cf79cbcbd1deb7a7aff3a90bdd4fb4a28831f0526d4aa8
      kube-scheduler: dbcb2d674480037dbe27b79b0cc6f0264eb1133bc3f792fec6b26ec4a78b12cc
      kubectl: 0ceb64cc4bf6af18ec398b5b5df80c2bbd0803fe7666c6059141258fa8ff151d
      kubelet: 5f00acef18420c06e21a2d13648a35fca40b77b40b8f6b634163cbd16fff612d
    local-path-provisioner v0.0.37:
      local-path-provisioner: b250daa8440508ada2279869275c242171a8bc177d17e973d8627bbbb609d9c8
    metallb v0.16.2:
      metallb-controller: 337f13bf88bcd469a62ecfc72f85381b6da72ca477fe0c37d717abd768ad7694
      metallb-speaker: 9a4dad41695325e0120a89955b6fcc20ca3570962b1d8f8b139875bcc1ce9acb
    metrics-server v0.8.1:
      metrics-server: a20c003a3988777385f615fdeb6dcc2a5e44b10e1015fb1a360ad1868e9d2c6a
    traefik v3.6.25:
      traefik: 7f79a34e5c3d98fa034d384ba73067ce2c6c778bd9c500cf37758e0d980e1764

go1.27.5 gcc 16.2.0 (cd1ea39a8f04) libseccomp 2.6.0 (024c01f4d9ce):
  amd64:
    runc v1.5.4:
      runc: 45aa55f3d9faaed74cdb255fa5f4f3f941105866d966e5fabb885f05e1812c93

go1.27.5 gcc 16.2.0 (cd1ea39a8f04):
  amd64:
    flannel v0.28.10:
      flanneld: b824ec4fb7e59ceedaaf8a9bb963f36d449a8d8988a63584869cc830193b71f8

go1.27.5 gcc 12.2.0 (446c61908e38) libseccomp 2.6.0 (460072d4da83):
  arm64:
    runc v1.5.4:
      runc: ca5c7078e46b74a7dd71fb5e5de86f57ea6b44a4d9c989fb17b867661d464732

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
