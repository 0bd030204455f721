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
      coredns: fb761d3925a1e93d07d0959318d79758650ed321343725ca3da1996776be8e07
    cri-tools v1.36.0:
      crictl: 5c6357510a9f79b908655786a453682490652add92c1412f986ab36312fa50ed
    etcd v3.7.5:
      etcd: 6dce95be151ff657b249ff5596a531d9f434dbe1577dfe365e6a972523368ccf
      etcdctl: 776a5066b8c320605abbd6e3d100863e42ee5f1a9a6e002980d4be63dd74aedd
      etcdutl: 1baa830deb9bcbd33e7346eb0f7690c3613b243d45fb809124ed67a37728aa06
    helm v4.3.3:
      helm: 99dc9ba657313cff685ec74d11b0f67276934c1f9b9ea4d5c97ab2d0410527ee
    kube-network-policies v0.8.0:
      netpol: 2a4a09b54ea99cf36caff71b759d8b0474dbb39f3df668d7dd28a5ca45f8b90f
    kubernetes v1.37.4:
      kube-apiserver: 7e3b20f9ae177754b0f06b7ebd2aa95bfb7c8a79253ac6bc940e8df5d439cfd7
      kube-controller-manager: 782c4eb617be0e8d25b0b15b792a38a8bf1c53163772209fbda488dc0935545b
      kube-proxy: da44aefe3f77f35b1c8404288fbd73ac225c8cbbd5858798285d00fc1ec357c4
      kube-scheduler: 4e2ef2a9bf775f23a5a774ce9c4cf89010e2f7f0301117292918bf0cb102cdc1
      kubectl: 94c559fcee8481b3f5838e8a59c4524439dded16252c428f098e05208b921a6b
      kubelet: 45f77ff69a5d8505db9962724e3b32e8c485f9961077acec0d449c0a0b492a75
    local-path-provisioner v0.0.37:
      local-path-provisioner: 514914a1e036c1fd2a324d1e87dea754af089371f19fad94a3962a48b540ec17
    metallb v0.16.2:
      metallb-controller: 980a3d40caaf93b3693cf1802e7dad98949e4e340a12f154c720b04abba31573
      metallb-speaker: b65456a0077710dcd1be58d1db16d7134abf831514faa802b53dd847c2d6f2ae
    metrics-server v0.8.1:
      metrics-server: a140662646d11d586e7334121809b8e1894214f7ff79a4f7d7033517c093bc27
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
      coredns: 6222856d03b987c1b35c56ee726410b49a193d7f46d46abb1daebd8353a8a1fd
    cri-tools v1.36.0:
      crictl: 62dd557886ef73e6c3f67b35027ff998dd3e1ef7fe3b256181ce4a287006c573
    etcd v3.7.5:
      etcd: 764ea426cc0a9a812e3344dc896b2f672b82ce93711dc750661267942ca87f49
      etcdctl: 9bc1b4af670554680ef6e54d631f355f2e483cf8967ec2d7ea1da75f86a19a1a
      etcdutl: 8e4109330140f1354a10983e32099bd26927a6672e402dd55c9ab15ec28c1dfa
    flannel v0.28.10:
      flanneld: 40eb101e5268cf33b4f4c04f6f29571c9dc931f6ac27e99158953e5e1682a196
    helm v4.3.3:
      helm: 4e48b1ca64620843805f19d14e05a5316092af8a2f10bdb420ddfd7c1e5783e0
    kube-network-policies v0.8.0:
      netpol: 9b0726538cdc87edc22cd127b0a01ae7149d4fe2071a48e1aac3614a763103c5
    kubernetes v1.37.4:
      kube-apiserver: 7242cd254375f18f3b999efcf901b09c5fe8d48378cb77b7dc12f09abd203074
      kube-controller-manager: 2d111dffaa42607697cbe49b3d1d01da964971b75ac3588526d43f8954e64a1a
      kube-proxy: 2b0d8067fefa7fd65ad80995e61074957e7d5af83e70bdf44fc3df006a6ec179
      kube-scheduler: fbc982fbf5649583f4e68b8d1dd0222ebcdcf98169b1722e9d5f2bfb60060da7
      kubectl: faae61023f1c505b57f91272a2333c629b14e621f2643aec2bf3390630737011
      kubelet: 050a9c763813fde5df1d21daeb2741d5529c55037efed0c10f7afac57fb18cdb
    local-path-provisioner v0.0.37:
      local-path-provisioner: b60fa5cfa1d49a9bd3021605686a979591dd25ce51cf491c6dfdc5dbc35d6427
    metallb v0.16.2:
      metallb-controller: 337f13bf88bcd469a62ecfc72f85381b6da72ca477fe0c37d717abd768ad7694
      metallb-speaker: 9a4dad41695325e0120a89955b6fcc20ca3570962b1d8f8b139875bcc1ce9acb
    metrics-server v0.8.1:
      metrics-server: dde2e7b017db0ccdb9205bee630b4c402c186c83dce37e2019c85e887958667e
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
    etcd v3.7.5:
      etcd: 740939f333fb99c7a3107bb45b94de628ac3aac2a46d444a795195fcf4ecd747
      etcdctl: 52ac27a7d9898a4d20011ec23daa7f896d97924e950acc641a26be39b99bd7ea
      etcdutl: 4735f7871e88f2e24af1f4b4127c1b1e67b0fcac08d0f367875ae529f6568921
    helm v4.3.3:
      helm: d520e656bcfb6c359afe63b6871b3517dd9b6dcf32a23e814158abf24fbb0af9
    metallb v0.16.2:
      metallb-controller: 920dbf01153fc3d0de911bf31bf6f08af86977c67e9bd573d987c73881896c33
      metallb-speaker: 16a32b529f55b8e93743bf0be42fd26c7df19b1201c727f08e222707b4418bfe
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
    etcd v3.7.5:
      etcd: ba0185abc3c73dd1c44d15fa1bbcfed91e4541ea33b2e28ab8ebb5b198683ab6
      etcdctl: b02f48eac51982160ebe00dd36486f587bdd7c7f336226cf2c027f3a4fba590c
      etcdutl: 92642d13f851a739c418af6a44ec16a0c7639391fcb52f67b003354df0ca6065
    flannel v0.28.10:
      flanneld: a58c732a375dd8a713a94cf5460bd37c58785c8de1141f225229d45012ab8718
    helm v4.3.3:
      helm: e7208ebfc28d34f47e9f54806805d8c24e21b1683b71dabb249b5a5afa8a5c79
    metallb v0.16.2:
      metallb-controller: 23d8e7d741e58ad6b655e3ece4ce022a0fe22b845df083c63ddb748c81b3d31b
      metallb-speaker: 913db15ab1f1a4bc81b73e0c082f176101bf4c4febb114648ac1387b85f0d411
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
